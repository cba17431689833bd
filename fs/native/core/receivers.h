/*
 * Threads that receive the kernel's requests instead of Python's thread, while most are reads of leased files. They
 * answer those that have a concurrent handler (requests.h), also while Python is busy, and queue the others for
 * Python's thread. When these become many, that thread receives again, which saves each of them a wake-up.
 *
 * One lock protects all tables of the extension. A request is read and decided under it, so the queue has the kernel's
 * order. A small reply is written after it is released.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#define RECEIVERS_MAX 64

/* Recursive. A thread that holds it without the interpreter's lock never waits for that. */
void tables_lock(void);
void tables_unlock(void);

/* The rest is for Python's thread. These two must be called without the lock. */

/* Allows so many threads for requests of at most ``size`` bytes from ``fd``. They are started when they are first
 * needed. */
void receivers_begin(int fd, size_t size, unsigned count);
/* Waits until the threads have ended, and answers what is queued with EIO. */
void receivers_end(void);

/* Waits for the replies that were decided and not written yet, so that an invalidation which follows cannot overtake
 * them. */
void receivers_flush(void);
/* Whether they receive now. Needs no lock. */
bool receivers_are_active(void);
/* Readable while a request is queued, and after the threads have stopped receiving; -1: there are none. Needs no lock.
 */
int receivers_descriptor(void);
/* Moves the first queued request to ``message``. Returns its size; 0: there is none. */
size_t receivers_take(void *message);
/* Python's thread has received a request, which the threads could have answered or not. */
void receivers_count(bool is_concurrent);
