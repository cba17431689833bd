#include "core/trace.h"
#include "core/reply.h"

#include <errno.h>
#include <string.h>

#include <linux/fuse.h>

static int descriptor = -1;
static _Thread_local struct deferred_reply *deferred;

void reply_over(int fd)
{
    descriptor = fd;
}

static int send_all(uint64_t unique, int error, const struct iovec *body, size_t count)
{
    struct fuse_out_header header = {.len = sizeof header, .error = -error, .unique = unique};
    struct iovec parts[1 + REPLY_PARTS_MAX] = {{&header, sizeof header}};

    if (descriptor < 0)
        return ENOTCONN;
    for (size_t i = 0; i < count; i++) {
        parts[1 + i] = body[i];
        header.len += body[i].iov_len;
    }
    trace_reply(unique, header.len - sizeof header);
    return writev(descriptor, parts, 1 + (int)count) < 0 ? errno : 0;
}

int send_reply(uint64_t unique, int error, const void *body, size_t size)
{
    if (deferred && !deferred->unique && size <= sizeof deferred->body) {
        deferred->unique = unique;
        deferred->error = error;
        if ((deferred->size = size))
            memcpy(deferred->body, body, size);
        return 0;
    }
    return send_all(unique, error, &(struct iovec){(void *)body, size}, size ? 1 : 0);
}

void notify_attributes(uint64_t node)
{
    struct fuse_notify_inval_inode_out body = {.ino = node, .off = -1};

    send_all(0, -FUSE_NOTIFY_INVAL_INODE, &(struct iovec){&body, sizeof body}, 1);
}

int send_parts(uint64_t unique, const struct iovec *body, size_t count)
{
    return send_all(unique, 0, body, count);
}

void refuse_request(const void *message, size_t size, int error)
{
    struct fuse_in_header header;

    if (size < sizeof header)
        return;
    memcpy(&header, message, sizeof header);
    if (header.opcode != FUSE_FORGET && header.opcode != FUSE_BATCH_FORGET && header.opcode != FUSE_INTERRUPT)
        send_reply(header.unique, error, NULL, 0);
}

void reply_defer_to(struct deferred_reply *reply)
{
    deferred = reply;
}

void reply_send_deferred(void)
{
    if (deferred->unique)
        send_reply(deferred->unique, deferred->error, deferred->body, deferred->size);
    deferred->unique = 0;
}
