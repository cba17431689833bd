/*
 * Accepts the WRITEs of handles for which Python has permitted a range of bytes (fs/fuse/write_gathering.py). They are
 * copied into runs and answered. Python takes the runs over, which ends all permits.
 *
 * Invariant: Python carries out no request while there is a run or a permit.
 */
#pragma once

#include <Python.h>

#include "core/request.h"

#define GATHERED_RUNS_MAX 256
#define GATHERED_HANDLES_MAX 32

struct write_permit {
    uint64_t handle, start, end;
    uint64_t window_bytes; /* runs end at multiples of it, where that is possible */
};

/* Consecutive bytes of one handle. */
struct write_run {
    uint64_t handle, node, offset;
    size_t size, capacity;
    unsigned writes;
    int64_t written_ns; /* CLOCK_REALTIME, of the last write */
    PyObject *data; /* owned; bytes or a bytearray of ``capacity``, which no other code has seen */
};

/* Only for Python's thread. */
struct gathering {
    struct write_permit permits[GATHERED_HANDLES_MAX];
    struct write_run runs[GATHERED_RUNS_MAX]; /* in the order of writing, for each file */
    size_t permit_count, run_count;
    size_t bytes, bytes_max;
    PyObject *ask, *end; /* owned; see on_writes() in interface.py. NULL: no write is accepted here */
};

handler write_permitted; /* WRITE */

/* Both need the interpreter's lock, and precede Python's handler. The first asks Python for a permit, and returns
 * whether it has asked. The second lets Python end the gathering. */
bool gathering_ask(struct session *session, struct request *request);
void gathering_interrupt(struct gathering *gathering, const struct request *request);

/* Call when the session ends. Python has taken over all runs before. */
void gathering_end(struct gathering *gathering);

extern PyMethodDef gathering_methods[];
