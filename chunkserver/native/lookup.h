/*
 * Finds the rows of chunks: in the disk's cache, or else by one call of Python, which alone opens the index. Only that
 * call takes the interpreter's lock.
 */
#pragma once

#include "disk.h"

struct lookup {
    uint64_t chunk;
    enum {
        FOUND,
        ABSENT,
        UNKNOWN /* the index is damaged or closed */
    } result;
    struct row row;
};

/* At most GET_MANY_CHUNKS_MAX, during a visit. May wait for the disk. */
void lookup_rows(struct disk *disk, struct lookup *lookups, size_t count, bool uses_cache);
