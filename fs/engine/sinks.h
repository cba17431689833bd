/*
 * A *sink* is memory of a program, which the engine fills with one range. The program may take it back at any time, so
 * a thread touches it only between sink_enter() and sink_leave(), and waits for nothing in between. None of these
 * functions but sink_retain() is called with the engine's lock.
 */
#pragma once

#include <stdlib.h>

#include "transport/native/threads.h"

struct sink {
    char *memory;
    bool bypasses_cache; /* whole blocks are received straight into it */
    atomic_uint users; /* Python's object, the request, and the runs that have a place in it */
    struct mutex lock; /* guards the bytes and the other fields */
    enum {
        OPEN,
        FILLED,
        UNFILLED
    } state;
};

/* NULL: there is no memory. */
static inline struct sink *sink_new(char *memory, bool bypasses_cache)
{
    struct sink *sink = calloc(1, sizeof *sink);

    if (sink) {
        sink->memory = memory;
        sink->bypasses_cache = bypasses_cache;
        sink->users = 1;
        mutex_init(&sink->lock);
    }
    return sink;
}

static inline struct sink *sink_retain(struct sink *sink)
{
    if (sink)
        sink->users++;
    return sink;
}

static inline void sink_release(struct sink *sink)
{
    if (sink && !--sink->users) {
        mutex_destroy(&sink->lock);
        free(sink);
    }
}

/* False: the sink has ended. */
static inline bool sink_enter(struct sink *sink)
{
    mutex_lock(&sink->lock);
    if (sink->state == OPEN)
        return true;
    mutex_unlock(&sink->lock);
    return false;
}

static inline void sink_leave(struct sink *sink)
{
    mutex_unlock(&sink->lock);
}

/* Takes the memory back. Returns whether it has all its bytes. */
static inline bool sink_end(struct sink *sink)
{
    if (sink_enter(sink)) {
        sink->state = UNFILLED;
        sink_leave(sink);
    }
    return sink->state == FILLED;
}
