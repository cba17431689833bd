/* Sends replies to the kernel. */
#pragma once

#include <stddef.h>
#include <stdint.h>
#include <sys/uio.h>

#define REPLY_PARTS_MAX 64

/* Use this descriptor from now on; libfuse owns it. -1: there is no session. */
void reply_over(int fd);

/* Reply to a request; each gets one reply. Returns 0 or an errno; ENOENT: the kernel does not wait for it any more. */
int send_reply(uint64_t unique, int error, const void *body, size_t size);

/* Makes the kernel discard the inode's attributes, also those in replies that it has yet to install. */
void notify_attributes(uint64_t node);

/* As send_reply() without an error, of a body in at most REPLY_PARTS_MAX parts. */
int send_parts(uint64_t unique, const struct iovec *body, size_t count);

/* Answers a request that no handler will get with an error, if it is of a kind that has a reply. */
void refuse_request(const void *message, size_t size, int error);

struct deferred_reply {
    uint64_t unique; /* 0: there is none */
    int error;
    size_t size;
    char body[32768];
};

/* From now on send_reply() of this thread keeps a reply that fits, and returns 0. The kernel waits for every request
 * that was read, unless the connection has ended. */
void reply_defer_to(struct deferred_reply *reply);
void reply_send_deferred(void);
