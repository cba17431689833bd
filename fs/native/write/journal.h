/*
 * The second copy of gathered writes under a holder, in memory that outlives the process. fs/handover/journal.py has
 * the layout: the bytes, and from JOURNAL_SLOTS_AT on a slot for every ``entry_min`` of them.
 *
 * Invariant: a slot has a length only when its other fields and its bytes are complete, whenever the process is killed.
 */
#pragma once

#include <Python.h>

#include <stdatomic.h>
#include <stdbool.h>

#include "transport/native/constants.h"

struct journal_slot {
    uint64_t ino, offset;
    int64_t written_ns;
    uint32_t position;
    _Atomic uint32_t length;
};

/* Under the gathering's lock. */
struct journal {
    Py_buffer memory; /* ``buf`` NULL: there is no holder */
    size_t size, entry_min; /* the room for bytes, and the least that a write takes of it */
    size_t position; /* where the next write goes */
};

static inline bool journal_has_room(const struct journal *journal, size_t size)
{
    return !journal->memory.buf || journal->position + Py_MAX(size, journal->entry_min) <= journal->size;
}

/* There is room. Returns the slot, which lacks only the length; NULL: there is no holder. */
static inline struct journal_slot *journal_reserve(struct journal *journal, uint64_t ino, uint64_t offset, size_t size,
                                                   int64_t written_ns)
{
    struct journal_slot *slot;

    if (!journal->memory.buf)
        return NULL;
    slot = (struct journal_slot *)((char *)journal->memory.buf + JOURNAL_SLOTS_AT);
    slot += journal->position / journal->entry_min;
    slot->ino = ino;
    slot->offset = offset;
    slot->written_ns = written_ns;
    slot->position = (uint32_t)journal->position;
    journal->position += Py_MAX(size, journal->entry_min);
    return slot;
}
