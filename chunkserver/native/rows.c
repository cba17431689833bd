#include "rows.h"

#include <stdlib.h>

#include "transport/native/checksum.h"

static struct row_bucket *lock_bucket(struct rows *rows, uint64_t key)
{
    size_t at = checksum_of(&key, sizeof key) >> (64 - ROW_BUCKET_BITS);

    mutex_lock(&rows->mutex);
    return &rows->buckets[at];
}

static struct keyed_row *find(const struct row_bucket *bucket, uint64_t key)
{
    for (unsigned at = 0; at < bucket->count; at++)
        if (bucket->rows[at].key == key)
            return &bucket->rows[at];
    return NULL;
}

/* A new slot, or that of another row. NULL: there is no memory. */
static struct keyed_row *make_slot(struct rows *rows, struct row_bucket *bucket)
{
    assert_held(&rows->mutex);
    if (bucket->count == BUCKET_ROWS_MAX)
        return &bucket->rows[rows->evictions++ % BUCKET_ROWS_MAX];
    if (bucket->count == bucket->capacity) {
        unsigned capacity = bucket->capacity ? 2 * bucket->capacity : 2;
        struct keyed_row *grown = realloc(bucket->rows, capacity * sizeof *grown);

        if (!grown)
            return NULL;
        bucket->rows = grown;
        bucket->capacity = capacity;
    }
    rows->count++;
    return &bucket->rows[bucket->count++];
}

bool rows_find(struct rows *rows, uint64_t key, struct row *row)
{
    const struct keyed_row *found = find(lock_bucket(rows, key), key);

    if (found)
        *row = found->row;
    mutex_unlock(&rows->mutex);
    return found != NULL;
}

void rows_add(struct rows *rows, const struct keyed_row *row, uint64_t drops)
{
    struct row_bucket *bucket = lock_bucket(rows, row->key);

    if (drops == rows->drops) {
        struct keyed_row *slot = find(bucket, row->key);

        if (!slot)
            slot = make_slot(rows, bucket);
        if (slot)
            *slot = *row;
    }
    mutex_unlock(&rows->mutex);
}

void rows_drop(struct rows *rows, uint64_t key)
{
    struct row_bucket *bucket = lock_bucket(rows, key);
    struct keyed_row *found = find(bucket, key);

    rows->drops++;
    if (found) {
        *found = bucket->rows[--bucket->count];
        rows->count--;
    }
    mutex_unlock(&rows->mutex);
}

bool rows_have_room(const struct rows *rows)
{
    return rows->count < (BUCKET_ROWS_MAX << ROW_BUCKET_BITS) / 8 * 7;
}

void rows_destroy(struct rows *rows)
{
    for (size_t at = 0; at < 1 << ROW_BUCKET_BITS; at++)
        free(rows->buckets[at].rows);
    mutex_destroy(&rows->mutex);
}
