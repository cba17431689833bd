/*
 * Page-aligned buffers, which are used again: faulting in new pages costs more than receiving into them. Any thread may
 * call these functions. They map and unmap memory, so the caller must not hold the engine's lock.
 */
#pragma once

#include <stddef.h>

#include "transport/native/threads.h"

#define SIZE_CLASSES 40

struct buffers {
    const struct mutex *engine_lock; /* for assertions */
    struct mutex lock; /* guards the other fields */
    struct spare *spares[SIZE_CLASSES];
    size_t spare_bytes, spare_bytes_max;
};

/* The memory that a buffer of this size takes: whole pages. Pure. */
size_t buffer_capacity(size_t size);
/* NULL: there is no memory. */
char *buffer_take(struct buffers *buffers, size_t size);
/* Accepts NULL. */
void buffer_return(struct buffers *buffers, char *buffer, size_t size);
/* Frees the spares. ``for_good``: buffers that are returned later are freed, too. */
void buffers_clear(struct buffers *buffers, bool for_good);
