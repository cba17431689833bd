/*
 * A *loan* is memory of a program, which the engine fills with one range. The program may take it back at any time, so
 * a thread touches it only between loan_enter() and loan_leave(), and waits for nothing in between. None of these
 * functions but loan_retain() is called with the engine's lock.
 */
#pragma once

#include <stdlib.h>

#include "transport/native/threads.h"

struct loan {
    char *memory;
    bool bypasses_cache; /* whole blocks are received straight into it */
    atomic_uint users; /* Python's object, the request, and the runs that have a place in it */
    struct mutex lock; /* for the bytes, and the rest */
    enum {
        LENT,
        FILLED,
        UNFILLED
    } state;
};

/* NULL: there is no memory. */
static inline struct loan *loan_new(char *memory, bool bypasses_cache)
{
    struct loan *loan = calloc(1, sizeof *loan);

    if (loan) {
        loan->memory = memory;
        loan->bypasses_cache = bypasses_cache;
        loan->users = 1;
        mutex_init(&loan->lock);
    }
    return loan;
}

static inline struct loan *loan_retain(struct loan *loan)
{
    if (loan)
        loan->users++;
    return loan;
}

static inline void loan_release(struct loan *loan)
{
    if (loan && !--loan->users) {
        mutex_destroy(&loan->lock);
        free(loan);
    }
}

/* False: the loan has ended. */
static inline bool loan_enter(struct loan *loan)
{
    mutex_lock(&loan->lock);
    if (loan->state == LENT)
        return true;
    mutex_unlock(&loan->lock);
    return false;
}

static inline void loan_leave(struct loan *loan)
{
    mutex_unlock(&loan->lock);
}
