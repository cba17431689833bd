#include "rows.h"

#include <stdlib.h>

#include "transport/native/checksum.h"

#define BUCKET_ROWS 16 /* on average */
#define GROWTH_ROWS 4
#define ROW_BYTES 64 /* with its share of a bucket's spare room */

static atomic_size_t tables;

static size_t rows_max(const struct rows *rows)
{
    return rows->bytes_max / ROW_BYTES / tables;
}

/* The least power of two that is not below ``count``. */
static size_t round_up(size_t count)
{
    return count > 1 ? (size_t)1 << (64 - __builtin_clzll(count - 1)) : 1;
}

/* NULL: there is none yet. */
static struct row_bucket *bucket_of(const struct rows *rows, uint64_t key)
{
    size_t span = round_up(rows->buckets_count), at = checksum_of(&key, sizeof key) & (span - 1);

    assert_held(&rows->mutex);
    return rows->buckets_count ? &rows->buckets[at < rows->buckets_count ? at : at - span / 2] : NULL;
}

static struct keyed_row *find(const struct row_bucket *bucket, uint64_t key)
{
    for (unsigned at = 0; bucket && at < bucket->count; at++)
        if (bucket->rows[at].key == key)
            return &bucket->rows[at];
    return NULL;
}

/* Makes room for some more rows than it has, and no more. False: there is no memory. */
static bool fit(struct row_bucket *bucket)
{
    struct keyed_row *fitted = realloc(bucket->rows, (bucket->count + GROWTH_ROWS) * sizeof *fitted);

    if (!fitted)
        return false;
    bucket->rows = fitted;
    bucket->capacity = bucket->count + GROWTH_ROWS;
    return true;
}

/* NULL: there is no memory. */
static struct keyed_row *append(struct row_bucket *bucket)
{
    return bucket->count < bucket->capacity || fit(bucket) ? &bucket->rows[bucket->count++] : NULL;
}

/* Without memory the table stays as it is, or loses rows. */
static void add_bucket(struct rows *rows)
{
    size_t at = rows->buckets_count, span = round_up(at + 1);
    struct row_bucket *old, *new;

    if (at == span / 2) {
        struct row_bucket *grown = realloc(rows->buckets, span * sizeof *grown);

        if (!grown)
            return;
        rows->buckets = grown;
    }
    new = &rows->buckets[rows->buckets_count++];
    *new = (struct row_bucket){0};
    old = &rows->buckets[at - span / 2];
    for (unsigned left = old->count; left--;) {
        struct keyed_row *slot;

        if (bucket_of(rows, old->rows[left].key) != new)
            continue;
        if ((slot = append(new)))
            *slot = old->rows[left];
        else
            rows->count--;
        old->rows[left] = old->rows[--old->count];
    }
    fit(old);
}

/* A new slot, or that of another row. NULL: there is no room. */
static struct keyed_row *make_slot(struct rows *rows, uint64_t key)
{
    bool is_full = rows->count >= rows_max(rows);
    struct row_bucket *bucket;
    struct keyed_row *slot;

    if (!is_full && rows->count >= rows->buckets_count * BUCKET_ROWS)
        add_bucket(rows);
    if (!(bucket = bucket_of(rows, key)))
        return NULL;
    if (is_full)
        return bucket->count ? &bucket->rows[rows->evictions++ % bucket->count] : NULL;
    if ((slot = append(bucket)))
        rows->count++;
    return slot;
}

void rows_init(struct rows *rows, size_t bytes_max)
{
    mutex_init(&rows->mutex);
    rows->bytes_max = bytes_max;
    tables++;
}

bool rows_find(struct rows *rows, uint64_t key, struct row *row)
{
    const struct keyed_row *found;

    mutex_lock(&rows->mutex);
    if ((found = find(bucket_of(rows, key), key)))
        *row = found->row;
    mutex_unlock(&rows->mutex);
    return found != NULL;
}

void rows_add(struct rows *rows, const struct keyed_row *row, uint64_t drops)
{
    mutex_lock(&rows->mutex);
    if (drops == rows->drops) {
        struct keyed_row *slot = find(bucket_of(rows, row->key), row->key);

        if (!slot)
            slot = make_slot(rows, row->key);
        if (slot)
            *slot = *row;
    }
    mutex_unlock(&rows->mutex);
}

void rows_drop(struct rows *rows, uint64_t key)
{
    struct row_bucket *bucket;
    struct keyed_row *found;

    mutex_lock(&rows->mutex);
    rows->drops++;
    bucket = bucket_of(rows, key);
    if ((found = find(bucket, key))) {
        *found = bucket->rows[--bucket->count];
        rows->count--;
    }
    mutex_unlock(&rows->mutex);
}

bool rows_have_room(const struct rows *rows)
{
    return rows->count < rows_max(rows);
}

void rows_destroy(struct rows *rows)
{
    for (size_t at = 0; at < rows->buckets_count; at++)
        free(rows->buckets[at].rows);
    free(rows->buckets);
    tables--;
    mutex_destroy(&rows->mutex);
}
