/*
 * Threads that share the system calls and the encryption of a round with many connections. The caller works too, and
 * waits for the rest. So a lone request pays for no wake-up, and Python never runs beside them.
 */
#pragma once

#include "transfer.h"

#define CREW_MAX 7

struct crew {
    unsigned size, size_max; /* threads start when they are first needed */
    pthread_t threads[CREW_MAX];
    struct mutex lock; /* for all that follows */
    pthread_cond_t has_work, is_finished;
    struct transfer **transfers;
    size_t untaken, unfinished;
    bool ends;
};

void crew_init(struct crew *crew, unsigned size_max);
/* One step of each transfer. Call it without the interpreter's lock. */
void crew_step(struct crew *crew, struct transfer **transfers, size_t count);
/* Joins the threads. This may be repeated. */
void crew_end(struct crew *crew);
