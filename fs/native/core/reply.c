#include <Python.h>

#include "core/reply.h"

#include <errno.h>
#include <string.h>
#include <unistd.h>

#include "core/load.h"
#include "core/trace.h"
#include "transport/native/constants.h"

/*
 * Have all pages of a buffer mapped. The kernel does not fault pages in for a process that is being killed, and fails
 * the request that it was copying (fuse_copy_fill() in fs/fuse/dev.c): that one could not be sent again to a successor.
 */
void *device_new_buffer(const struct device *device)
{
    void *memory = malloc(device->request_bytes);
    volatile char *bytes = memory;

    if (!memory)
        return NULL;
    for (size_t at = 0; at < device->request_bytes; at += PAGE_BYTES)
        bytes[at] = 0;
    bytes[device->request_bytes - 1] = 0;
    return memory;
}

ssize_t device_read(const struct device *device, void *buffer)
{
    ssize_t size;

    assert_not_held(device->forbidden);
    do
        size = read(device->fd, buffer, device->request_bytes);
    while (size < 0 && (errno == EINTR || errno == ENOENT)); /* ENOENT: the caller was killed meanwhile */
    if (size < 0 && errno == EAGAIN)
        return 0;
    return size > 0 ? size : -1;
}

int send_parts(struct device *device, uint64_t unique, int error, const struct iovec *body, size_t count)
{
    struct fuse_out_header header = {.len = sizeof header, .error = -error, .unique = unique};
    struct iovec parts[1 + REPLY_PARTS_MAX];

    assert_not_held(device->forbidden);
    assert(count <= REPLY_PARTS_MAX);
    if (device->fd < 0)
        return ENOTCONN;
    parts[0] = (struct iovec){&header, sizeof header};
    for (size_t i = 0; i < count; i++) {
        parts[1 + i] = body[i];
        header.len += body[i].iov_len;
    }
    trace_reply(&device->trace, unique, header.len - sizeof header);
    load_reply(&device->load, unique, header.len - sizeof header);
    return writev(device->fd, parts, 1 + (int)count) < 0 ? errno : 0;
}

int send_reply(struct device *device, uint64_t unique, int error, const void *body, size_t size)
{
    return send_parts(device, unique, error, &(struct iovec){(void *)body, size}, size ? 1 : 0);
}

/* A notification has its code in place of the negated errno. It fails if the kernel has nothing to discard. */
void notify_attributes(struct device *device, uint64_t node)
{
    struct fuse_notify_inval_inode_out body = {.ino = node, .off = -1};

    send_reply(device, 0, -FUSE_NOTIFY_INVAL_INODE, &body, sizeof body);
}

void refuse_request(struct device *device, const void *message, size_t size, int error)
{
    struct fuse_in_header header;

    if (size < sizeof header)
        return;
    memcpy(&header, message, sizeof header);
    if (header.opcode != FUSE_FORGET && header.opcode != FUSE_BATCH_FORGET && header.opcode != FUSE_INTERRUPT)
        send_reply(device, header.unique, error, NULL, 0);
}
