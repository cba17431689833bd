/*
 * Page-aligned buffers, which are used again: faulting in new pages costs more than receiving into them. A buffer that
 * is not in use is a *spare*. Spares may fill the memory that the cache does not use, because the windows of streams
 * open and close with each file. The spare that has waited longest is freed first, whatever its size.
 *
 * Any thread may call these functions. They map and unmap memory, so the caller must not hold the engine's lock.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>
#include <sys/queue.h>

#include "transport/native/threads.h"

#define SIZE_CLASSES 40

struct buffers {
    const struct mutex *engine_lock; /* for assertions */
    struct mutex lock; /* guards the other fields */
    LIST_HEAD(, spare) classes[SIZE_CLASSES]; /* the newest first, which the processor's cache may still have */
    TAILQ_HEAD(, spare) spares; /* the oldest first */
    size_t spare_bytes, taken_bytes;
    size_t cache_bytes; /* 0: no spare is kept */
};

void buffers_init(struct buffers *buffers, const struct mutex *outer_lock, size_t cache_bytes);
/* The memory that a buffer of this size takes: whole pages. Pure. */
size_t buffer_capacity(size_t size);
/* NULL: there is no memory. */
char *buffer_take(struct buffers *buffers, size_t size);
/* Accepts NULL. */
void buffer_return(struct buffers *buffers, char *buffer, size_t size);
/* Frees some of the spares that have waited so long. Returns the bytes of the spares that are left. */
size_t buffers_free_idle(struct buffers *buffers, int64_t idle_ms);
/* Frees the spares. ``for_good``: buffers that are returned later are freed, too. */
void buffers_clear(struct buffers *buffers, bool for_good);
