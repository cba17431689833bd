/*
 * Loads the file of a LOOKUP from a reader, under the lease on its directory (docs/internals/readers.md).
 *
 * Nothing here answers the kernel. The request is put aside, and served again when its miss has ended: from the
 * records, as any other, or by Python. All this runs in Python's thread, between two steps of Python. So no
 * invalidation comes between the check of the lease and the new record.
 */
#pragma once

#include "cache/state.h"
#include "core/request.h"

handler ask_reader;

/* Moves a request whose miss has ended to ``message``, and returns its size. 0: there is none. */
size_t misses_take(struct session *session, void *message);

void misses_init(struct misses *misses);
/* Answers what was put aside with EIO. With the interpreter's lock. */
void misses_end(struct session *session);

extern PyMethodDef misses_methods[];
