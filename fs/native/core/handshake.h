/*
 * INIT, the first request of a session. libfuse processes it. The extension intercepts the reply, and adds the flags
 * that some releases of libfuse have no names for.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define FUSE_USE_VERSION 35
#include <fuse_lowlevel.h>

typedef void (*process_function)(struct fuse_session *, const struct fuse_buf *);

struct handshake {
    uint64_t wanted; /* flags to be added to the reply */
    uint16_t background; /* max_background of the reply; 0: unchanged */
    uint64_t granted; /* result: the wanted flags that the kernel supports */
    uint32_t write_max; /* result: bytes of the longest WRITE; 0: not in the reply */
};

/* Calls libfuse's ``process`` for the INIT in ``buffer``, and answers the kernel. Afterwards the session's
 * descriptor is non-blocking. False, with errno: there are no free descriptors, and nothing was done. */
bool shake_hands(struct handshake *terms, process_function process, struct fuse_session *session,
                 const struct fuse_buf *buffer);
