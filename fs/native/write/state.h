/* The part of `struct session` for gathered writes. Only types, so that session.h depends on no code that uses it. */
#pragma once

#include <Python.h>

#include "transport/native/constants.h"
#include "transport/native/threads.h"
#include "write/journal.h"
#include "write/runs.h"

#define GATHERED_RUNS_MAX 256

struct write_permit {
    uint64_t handle, node, start, end;
    uint64_t window_bytes; /* runs end at multiples of it, where that is possible */
};

struct gathering {
    PyObject *ask, *take; /* owned, and only for Python's thread; see on_writes() in interface.py */

    struct mutex lock; /* of the rest. Only Python's thread changes the permits, so it reads them without */
    pthread_cond_t copied;
    struct write_permit permits[GATHERED_HANDLES_MAX];
    struct write_run runs[GATHERED_RUNS_MAX];
    size_t permit_count, run_count;
    size_t bytes, bytes_max,
        bytes_due; /* in the runs; no write is accepted from the second on; the third wakes Python */
    int wake; /* an eventfd; -1: none */
    bool has_woken;
    unsigned turn, copies[2]; /* under way: [turn] into these runs, the others into those that Python is taking */
    struct journal journal;
};
