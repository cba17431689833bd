/*
 * A bounded cache of the rows of a target's index (chunkserver/store/index.py). Any thread may call these functions.
 *
 * The table grows by one bucket at a time (Litwin, Linear Hashing, 1980). All targets of the process have equal shares
 * of one bound; beyond that, a new row replaces another of its bucket.
 *
 * Python drops a row here after the commit that removes it. A row is added only if none was dropped since it was read
 * from the index, so no row outlives its deletion.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "transport/native/constants.h"
#include "transport/native/threads.h"

/* `Row`, as it is stored. */
struct __attribute__((packed)) row {
    uint32_t segment;
    uint64_t position;
    uint32_t chunk_bytes;
    uint64_t stored_ns;
    unsigned char chunk_hash[CHUNK_HASH_BYTES];
};

struct __attribute__((packed)) keyed_row {
    uint64_t key; /* the chunk, big-endian */
    struct row row;
};

_Static_assert(sizeof(struct keyed_row) == PACKED_ROW_BYTES, "as Python packs it");

struct rows {
    _Atomic uint64_t drops;
    atomic_size_t count;
    struct mutex mutex; /* for the rest, and for changes of the above; held for one row at a time */
    size_t bytes_max; /* of all tables together; constant */
    unsigned evictions;
    size_t buckets_count;
    struct row_bucket {
        struct keyed_row *rows;
        unsigned count, capacity;
    } *buckets; /* with room for the next power of two */
};

/* For a table that is all zeros. */
void rows_init(struct rows *rows, size_t bytes_max);
bool rows_find(struct rows *rows, uint64_t key, struct row *row);
/* ``drops``: its value before the row was read from the index. */
void rows_add(struct rows *rows, const struct keyed_row *row, uint64_t drops);
void rows_drop(struct rows *rows, uint64_t key);
/* False: further rows would displace others. */
bool rows_have_room(const struct rows *rows);
void rows_destroy(struct rows *rows);
