/*
 * READs that the read engine has taken. Each is answered exactly once: by a thread of the engine, with verified bytes;
 * by Python, to which it is returned if that fails; or with EIO when the session ends.
 */
#pragma once

#include <linux/fuse.h>

#include "fs/engine/api.h"

struct read_request {
    struct fuse_in_header header;
    struct fuse_read_in body;
};

struct read_counts {
    uint64_t answered, answered_bytes, returned;
};

/* ``wake`` is an eventfd, which is signalled when a READ is returned to Python. */
void in_flight_begin(int wake);
/* Answers what is unanswered with EIO. Afterwards no thread writes to the kernel or to ``wake``. Waits for no disk. */
void in_flight_end(void);

/* False: the engine declines. */
bool in_flight_add(struct engine_api *engine, const struct read_request *request, const struct range *ranges,
                   size_t count);
/* Takes a READ that was returned. False: there is none. */
bool in_flight_take_returned(struct read_request *request);
/* Whether a READ of this inode was added, and is neither answered nor taken back. */
bool in_flight_has(uint64_t node);
struct read_counts in_flight_counts(void);
