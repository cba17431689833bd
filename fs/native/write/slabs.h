/*
 * Memory in huge pages for the runs of long streams, which takes one page fault where the heap takes hundreds. A slab
 * is filled from its start, and is used again when its last run is freed. Slabs belong to the process, because Python
 * may keep a run longer than the session lasts. Any thread may call these functions.
 */
#pragma once

#include <stdatomic.h>
#include <stddef.h>

#define SLAB_BYTES (4u << 20)

struct slab {
    char *data;
    size_t used_bytes; /* belongs to whoever fills it */
    atomic_uint users;
    struct slab *next_spare;
};

/* An empty one with one user. NULL: slabs are turned off, or there is no memory. */
struct slab *slab_take(void);
struct slab *slab_retain(struct slab *slab);
/* Takes NULL too. */
void slab_release(struct slab *slab);
/* Sets how much may be kept for reuse, and frees the rest. 0, as at first, turns slabs off. */
void slabs_keep(size_t bytes);
/* Lets Linux take the memory of the spare ones whenever it needs that. Until then they are reused without a fault. */
void slabs_lend(void);
