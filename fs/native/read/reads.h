/*
 * Passes READs to the read engine (docs/internals/read_path.md, "The read engine"). A READ that does not lie entirely
 * in the extents of the inode's record goes to Python.
 */
#pragma once

#include "read/in_flight.h"
#include "read/state.h"

/* With the lock: chooses the request's ranges. False: Python has to answer. */
bool read_from_chunks(struct session *session, struct request *request, const struct fuse_read_in *asked);

/* For Python's thread. Writes a READ that the engine has returned to ``message``, as if the kernel sent it again.
 * Returns its size; 0: there is none. */
size_t read_returned(struct session *session, void *message);

/* Call when the session ends, while replies can still be sent. */
void reads_end(struct session *session);

extern PyMethodDef reads_methods[];
