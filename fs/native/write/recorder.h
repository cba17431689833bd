/*
 * The second copy of gathered writes, in memory that outlives the process. fs/handover/write_recorder.py
 * has the layout: the bytes, and from RECORDER_SLOTS_AT on a slot for every ``entry_min`` of them.
 *
 * Invariant: a slot has a length only when its other fields and its bytes are complete, whenever the process is killed.
 */
#pragma once

#include <Python.h>

#include <stdatomic.h>
#include <stdbool.h>

#include "transport/native/constants.h"

struct recorder_slot {
    uint64_t ino, offset;
    int64_t written_ns;
    uint32_t position;
    _Atomic uint32_t length;
};

/* Under the gathering's lock. */
struct recorder {
    Py_buffer memory; /* ``buf`` NULL: nothing is recorded */
    size_t size, entry_min; /* the room for bytes, and the least that a write takes of it */
    size_t position; /* where the next write goes */
};

static inline bool recorder_has_room(const struct recorder *recorder, size_t size)
{
    return !recorder->memory.buf || recorder->position + Py_MAX(size, recorder->entry_min) <= recorder->size;
}

/* There is room. Returns the slot, which lacks only the length; NULL: nothing is recorded. */
static inline struct recorder_slot *recorder_reserve(struct recorder *recorder, uint64_t ino, uint64_t offset,
                                                     size_t size, int64_t written_ns)
{
    struct recorder_slot *slot;

    if (!recorder->memory.buf)
        return NULL;
    slot = (struct recorder_slot *)((char *)recorder->memory.buf + RECORDER_SLOTS_AT);
    slot += recorder->position / recorder->entry_min;
    slot->ino = ino;
    slot->offset = offset;
    slot->written_ns = written_ns;
    slot->position = (uint32_t)recorder->position;
    recorder->position += Py_MAX(size, recorder->entry_min);
    return slot;
}
