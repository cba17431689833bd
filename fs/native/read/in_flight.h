/*
 * READs that the read engine has taken. Each is answered exactly once: by a thread of the engine, with verified bytes;
 * by Python, to which it is returned if that fails; or with EIO when the session ends.
 */
#pragma once

#include "core/reply.h"
#include "core/request.h"
#include "read/state.h"

struct read_request {
    struct fuse_in_header header;
    struct fuse_read_in body;
};

void in_flight_init(struct in_flight *reads, struct device *device);
/* Answers what is unanswered with EIO. Afterwards no thread writes to the kernel or to ``wake``. Waits for no disk. */
void in_flight_end(struct in_flight *reads);

/* False: the engine declines. */
bool in_flight_add(struct in_flight *reads, const struct request *request);
/* Takes a READ that was returned. False: there is none. */
bool in_flight_take_returned(struct in_flight *reads, struct read_request *request);
/* Whether a READ of this inode was added, and is neither answered nor taken back. */
bool in_flight_has(struct in_flight *reads, uint64_t node);
struct read_counts in_flight_counts(struct in_flight *reads);
