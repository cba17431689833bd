/*
 * Which threads are in a burst of closes and changes of names (fs/fuse/bursts.py). Only for Python's thread.
 *
 * Each thread has a level. A change raises it by one, and it falls while the thread makes none. A thread whose slot
 * another one has taken begins at zero, so that its changes wait.
 */
#pragma once

#include <Python.h>

#include <stdbool.h>
#include <stdint.h>

#define BURST_SLOTS 1024

struct burst {
    uint32_t thread;
    double level;
    double at_s; /* the level has fallen until then */
};

struct bursts {
    double threshold; /* 0: each change is in a burst */
    double falls_per_s;
    struct burst slots[BURST_SLOTS];
};

/* Whether a change of this thread may return before its commit. */
bool is_in_burst(struct bursts *bursts, uint32_t thread, double now_s);

/* A change of the thread returns. The time since is_in_burst() was spent in the call, and is no pause. */
void count_in_burst(struct bursts *bursts, uint32_t thread, double now_s);

extern PyMethodDef bursts_methods[];
