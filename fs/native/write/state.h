/* The part of `struct session` for gathered writes. Only types, so that session.h depends on no code that uses it. */
#pragma once

#include <Python.h>

#include "transport/native/constants.h"
#include "transport/native/threads.h"
#include "write/recorder.h"
#include "write/runs.h"

#define GATHERED_RUNS_MAX 256

struct write_permit {
    uint64_t handle, node, start, end;
    uint64_t window_bytes; /* runs end at multiples of it, where that is possible */
    bool is_recorded; /* its writes go to the recorder, too */
    uint64_t recorded_bytes_left; /* then Python decides again whether they do */
    uint64_t stream_start, stream_end; /* of the handle's last consecutive writes */
    struct slab *slab; /* its next run begins behind what is used of this; or NULL */
};

struct gathering {
    PyObject *ask, *take; /* owned, and only for Python's thread; see on_writes() in interface.py */

    struct mutex lock; /* guards the other fields. Only Python's thread changes the permits, and reads them unlocked */
    pthread_cond_t copied;
    struct write_permit permits[GATHERED_HANDLES_MAX];
    struct write_run runs[GATHERED_RUNS_MAX];
    size_t permit_count, run_count;
    size_t bytes, bytes_max,
        bytes_due; /* bytes in the runs: now, at which no more writes are accepted, and at which Python is woken */
    int wake; /* an eventfd; -1: none */
    bool has_woken;
    unsigned turn, copies[2]; /* copies under way: [turn] into these runs, the others into those that Python takes */
    struct recorder recorder;
};
