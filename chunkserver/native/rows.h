/*
 * A bounded cache of the rows of a target's index (chunkserver/store/index.py). Any thread may call these functions.
 *
 * Python drops a row here after the commit that removes it. A row is added only if none was dropped since it was read
 * from the index, so no row outlives its deletion.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "transport/native/constants.h"
#include "transport/native/threads.h"

#define ROW_BUCKET_BITS 14
#define BUCKET_ROWS_MAX 64 /* in all 1,048,576 rows, which take 48 MiB */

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
    unsigned evictions;
    struct row_bucket {
        struct keyed_row *rows;
        unsigned count, capacity;
    } buckets[1 << ROW_BUCKET_BITS];
};

bool rows_find(struct rows *rows, uint64_t key, struct row *row);
/* ``drops``: its value before the row was read from the index. */
void rows_add(struct rows *rows, const struct keyed_row *row, uint64_t drops);
void rows_drop(struct rows *rows, uint64_t key);
/* False: further rows would often displace others. */
bool rows_have_room(const struct rows *rows);
void rows_destroy(struct rows *rows);
