/*
 * Accepts the WRITEs of handles for which Python has permitted a range of bytes (fs/vfs/write_gathering.py). Any thread
 * reserves room in a run under the lock, replies, and only then copies: so the program's next write need not wait for
 * that. Python takes the runs over, and waits for the copies into them.
 *
 * Invariants: the runs of a file are in the order of their reservations. Before Python handles a request, it has taken
 * all acknowledged writes that the request may see; and the request's own file has no permit.
 */
#pragma once

#include "core/request.h"
#include "write/state.h"

void gathering_init(struct gathering *gathering);

handler write_permitted; /* WRITE */
/* These carry out what write_permitted() has decided: the first before the reply, the second after it. */
void gathering_record(const struct request *request);
void gathering_copy(struct gathering *gathering, const struct request *request);

/* Both need the interpreter's lock, and precede Python's handler. The first asks Python for a permit, and returns
 * whether it has asked. The second lets Python take the writes that the request may see. */
bool gathering_ask(struct gathering *gathering, const struct request *request);
void gathering_interrupt(struct gathering *gathering, const struct request *request);

/* Call when the session ends, and no other thread is left. Python has taken over all runs before. */
void gathering_end(struct gathering *gathering);

extern PyMethodDef gathering_methods[];
