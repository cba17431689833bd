#include "core/trace.h" /* first, because it includes Python.h */
#include "core/reply.h"

#include <errno.h>

#include <linux/fuse.h>

static int descriptor = -1;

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
    return send_all(unique, error, &(struct iovec){(void *)body, size}, size ? 1 : 0);
}

int send_parts(uint64_t unique, const struct iovec *body, size_t count)
{
    return send_all(unique, 0, body, count);
}
