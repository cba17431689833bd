/*
 * Threads that receive the kernel's requests instead of Python's thread, while most are reads or writes of leased
 * files. They answer what they can, also while Python is busy, and queue the rest for Python's thread. When those
 * become many, that thread receives again, which saves each of them a wake-up.
 *
 * Python needs the kernel's order: an INTERRUPT after its request, a RELEASE before the next lock. The threads read
 * without a lock, so the queue is sorted by the kernel's numbers. And Python takes a request only when all reads that
 * had begun before it was queued are decided, because only those can have returned an earlier one.
 */
#pragma once

#include "core/request.h"
#include "core/state.h"

#define SCORE_TO_BEGIN 64

/* All are for Python's thread. */

void receivers_init(struct receivers *receivers);
/* Allows so many threads. They receive from this score on, and are started when it is first reached. */
void receivers_begin(struct session *session, unsigned count, int score);
/* Returns when no thread is in a system call on the device. They begin again as after any other stop. */
void receivers_pause(struct session *session);
/* Waits until the threads have ended, and answers what is queued with EIO. */
void receivers_end(struct session *session);

/* Readable while a request is queued, and after the threads have stopped receiving; -1: there are none. */
int receivers_descriptor(const struct receivers *receivers);
/* Moves the first queued request to ``message``, and returns its size. 0: there is none, and ``*may_read`` says whether
 * the caller may read from the kernel itself. */
size_t receivers_take(struct session *session, void *message, bool *may_read);
/* Python's thread has received a request, which the threads could have answered or not. */
void receivers_count(struct session *session, const struct request *request, bool is_concurrent);
