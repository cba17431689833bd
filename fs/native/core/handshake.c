#include "core/handshake.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "transport/native/constants.h"

#define REPLY_MOST 4096 /* longer than any reply to INIT */

/* The upper half of the flags has no name in the headers of older distributions. */
#define FLAGS2_ASKED 16 /* offset in struct fuse_init_in */
#define FLAGS2_ANSWERED 32 /* an offset in struct fuse_init_out */
#define TIMEOUT_ANSWERED 40 /* request_timeout, also there */
#define HAS_TIMEOUT (1ULL << 42) /* FUSE_REQUEST_TIMEOUT */
#define UPPER_HALF (1U << 30) /* FUSE_INIT_EXT: the upper half is present */

/* The flags of an INIT, of which ``size`` bytes are there. */
static uint64_t flags_asked(const char *body, size_t size)
{
    uint32_t lower = 0, upper = 0;

    if (size >= offsetof(struct fuse_init_in, flags) + sizeof lower)
        memcpy(&lower, body + offsetof(struct fuse_init_in, flags), sizeof lower);
    if (lower & UPPER_HALF && size >= FLAGS2_ASKED + sizeof upper)
        memcpy(&upper, body + FLAGS2_ASKED, sizeof upper);
    return (uint64_t)upper << 32 | lower;
}

static void add_upper_half(struct fuse_init_out *body, uint32_t flags)
{
    uint32_t upper;

    memcpy(&upper, (char *)body + FLAGS2_ANSWERED, sizeof upper);
    upper = (body->flags & UPPER_HALF ? upper : 0) | flags;
    memcpy((char *)body + FLAGS2_ANSWERED, &upper, sizeof upper);
    body->flags |= UPPER_HALF;
}

/* Adds to libfuse's reply to INIT, which has ``size`` bytes. An error, or a reply that is too short for it, stays
 * unchanged. */
static void edit_init(struct handshake *terms, uint64_t offered, unsigned char *reply, size_t size)
{
    struct fuse_out_header header;
    struct fuse_init_out body = {0};
    size_t kept = size - sizeof header < sizeof body ? size - sizeof header : sizeof body;

    memcpy(&header, reply, sizeof header);
    if (header.error || kept < offsetof(struct fuse_init_out, max_write) + sizeof body.max_write)
        return;
    memcpy(&body, reply + sizeof header, kept);
    terms->granted = terms->wanted & offered;
    if (kept < FLAGS2_ANSWERED + sizeof body.flags)
        terms->granted &= UINT32_MAX;
    body.flags |= (uint32_t)terms->granted;
    if (terms->granted >> 32)
        add_upper_half(&body, (uint32_t)(terms->granted >> 32));
    if (terms->granted & HAS_TIMEOUT)
        memcpy((char *)&body + TIMEOUT_ANSWERED, &(uint16_t){FUSE_TIMEOUT_S_MAX}, sizeof(uint16_t));
    if (terms->background) {
        body.max_background = terms->background;
        body.congestion_threshold = terms->background / 4 * 3;
    }
    /* libfuse allows 256 pages or more, which are 16 MiB where a page has 64 KiB. */
    if (body.max_write > FUSE_IO_BYTES_MAX)
        body.max_write = FUSE_IO_BYTES_MAX;
    if (body.max_pages > FUSE_IO_BYTES_MAX / (unsigned)getpagesize())
        body.max_pages = (uint16_t)(FUSE_IO_BYTES_MAX / (unsigned)getpagesize());
    terms->write_max = body.max_write;
    memcpy(reply + sizeof header, &body, kept);
}

/* Forwards libfuse's reply to INIT. Its other messages are invalidations, and the kernel has cached nothing yet. */
static void hand_on(struct handshake *terms, uint64_t offered, int from, int to, uint64_t unique)
{
    unsigned char reply[REPLY_MOST];
    struct fuse_out_header header;
    ssize_t size;

    while ((size = recv(from, reply, sizeof reply, MSG_DONTWAIT)) >= (ssize_t)sizeof header) {
        memcpy(&header, reply, sizeof header);
        if (header.unique != unique)
            continue;
        edit_init(terms, offered, reply, (size_t)size);
        (void)!write(to, reply, (size_t)size); /* if it fails, so does all that follows */
    }
}

/*
 * libfuse writes its reply to a socket that replaces the session's descriptor for that moment. (Its own hook for this,
 * fuse_session_custom_io(), is missing before 3.14 and different from 3.17 on.)
 */
bool shake_hands(struct handshake *terms, process_function process, struct fuse_session *session,
                 const struct fuse_buf *buffer)
{
    const struct fuse_in_header *header = buffer->mem;
    uint64_t offered = flags_asked((const char *)(header + 1), buffer->size - sizeof *header);
    int fd = fuse_session_fd(session);
    int ends[2], device = fcntl(fd, F_DUPFD_CLOEXEC, 0);

    if (device < 0 || socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends)) {
        int failure = errno;

        if (device >= 0)
            close(device);
        errno = failure;
        return false;
    }
    terms->granted = terms->write_max = 0;
    dup3(ends[1], fd, O_CLOEXEC);
    process(session, buffer);
    dup3(device, fd, O_CLOEXEC);
    fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK);
    hand_on(terms, offered, ends[0], fd, header->unique);
    close(device);
    close(ends[0]);
    close(ends[1]);
    return true;
}
