/*
 * INIT, the first request of a session. libfuse carries it out. Its reply is taken on the way to the kernel, and gets the flags
 * that not every release of libfuse has names for.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define FUSE_USE_VERSION 35
#include <fuse_lowlevel.h>

typedef void (*process_function)(struct fuse_session *, const struct fuse_buf *);

struct handshake {
    uint64_t wanted;     /* flags to be added to the reply */
    uint16_t background; /* max_background of the reply; 0: as it is */
    uint64_t granted;    /* set here: those of the wanted flags that the kernel knows */
    uint32_t write_max;  /* set here: bytes of the longest WRITE; 0: the reply does not say */
};

/* Has ``process``, libfuse's own, carry out the INIT in ``buffer``, and answers the kernel. The descriptor of the session does
 * not block afterwards. False, with errno: there are no descriptors to spare, and nothing was done. */
bool shake_hands(struct handshake *terms, process_function process, struct fuse_session *session,
                 const struct fuse_buf *buffer);
