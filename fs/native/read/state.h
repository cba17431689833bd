/* The part of `struct session` for READs that go to the engine.
 * It has only types, so that session.h depends on no code that uses the session. */
#pragma once

#include <Python.h>

#include <sys/queue.h>

#include "core/state.h"
#include "read/gaps.h"
#include "read/read_log.h"

/* --- in_flight.h -------------------------------------------------------------------------------------------------- */

struct read_counts {
    unsigned long long answered, answered_bytes, returned;
};

/* The kernel bounds their number: by max_background, and one for each thread of a program. */
struct in_flight {
    struct device *device;
    int wake; /* an eventfd, which is signalled when a READ is returned to Python */
    struct mutex lock; /* guards the other fields */
    pthread_cond_t replied;
    TAILQ_HEAD(, read) all;
    atomic_uint returned; /* also read without the lock, before every request */
    atomic_bool has_mappable; /* a file may be mapped for writing; needs no lock */
    struct read_counts counts;
};

/* --- reads.h ------------------------------------------------------------------------------------------------------ */

/* Under the records' lock, except for ``in_flight``. */
struct reads {
    struct engine_api *engine; /* NULL: no READ is taken */
    PyObject *engine_object; /* owned; keeps ``engine`` alive */
    size_t extents_max; /* the limit on offered extents, for all files together */
    struct streams streams;
    struct gaps gaps;
    struct read_log log;
    struct in_flight in_flight;
};
