/*
 * Lets Python's thread wait until the receivers have left a section of their code, like a grace period of RCU. The
 * receivers share no lock for that, and a later entry does not prolong the wait.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "transport/native/constants.h"
#include "transport/native/threads.h"

/* The state of one receiver, in a cache line of its own. */
struct section {
    _Alignas(64) atomic_uint phase; /* odd: the thread is inside */
    _Atomic uint64_t nodes[2]; /* the inodes that it works on */
};

struct sections {
    struct section of[RECEIVERS_MAX];
    unsigned count; /* how many sections are in use; only for Python's thread */
    atomic_bool has_waiter;
    struct mutex lock; /* only for the condition */
    pthread_cond_t left;
};

void sections_init(struct sections *sections);
void section_enter(struct section *section, uint64_t node, uint64_t other_node);
void section_leave(struct sections *sections, struct section *section);

/* Waits for the threads that are inside now. */
void sections_wait(struct sections *sections);
/* The same, only for those that work on this inode. */
void sections_wait_for(struct sections *sections, uint64_t node);
