#include "core/hash_table.h"

#include <stdlib.h>

#define FIRST_BUCKETS 4
#define NEIGHBOURS 64

/* Knuth, The Art of Computer Programming 3, 6.4. Folded twice, because callers use both the low and the high bits. */
static uint64_t mix(uint64_t node)
{
    const uint64_t golden = 0x9e3779b97f4a7c15u;

    node *= golden;
    node = (node ^ node >> 32) * golden;
    return node ^ node >> 32;
}

/* Files that were created together get adjacent buckets, so that loading and walking them misses the cache less. */
uint64_t hash_of_node(uint64_t node)
{
    return mix(node / NEIGHBOURS) + node % NEIGHBOURS;
}

uint64_t hash_of_name(uint64_t parent, const char *bytes, size_t length)
{
    uint64_t hash = mix(parent);

    for (size_t i = 0; i < length; i++)
        hash = (hash ^ (unsigned char)bytes[i]) * 0x100000001b3u; /* FNV-1a, draft-eastlake-fnv */
    return mix(hash);
}

static struct hash_link **bucket_of(const struct hash_table *table, uint64_t hash)
{
    assert(table->size);
    return &table->buckets[hash & (table->size - 1)];
}

struct hash_link *hash_table_chain(const struct hash_table *table, uint64_t hash)
{
    return table->size ? *bucket_of(table, hash) : NULL;
}

struct hash_link *hash_table_next(const struct hash_table *table, const struct hash_link *link, hash_function *hash)
{
    if (link && link->next)
        return link->next;
    for (size_t at = link ? (hash(link) & (table->size - 1)) + 1 : 0; at < table->size; at++)
        if (table->buckets[at])
            return table->buckets[at];
    return NULL;
}

static void push(struct hash_table *table, struct hash_link *link, hash_function *hash)
{
    struct hash_link **bucket = bucket_of(table, hash(link));

    link->next = *bucket;
    *bucket = link;
    table->count++;
}

bool hash_table_add(struct hash_table *table, struct hash_link *link, hash_function *hash, struct mutex *lock)
{
    struct hash_table before = {0}, after = *table;

    if (table->count == table->size) {
        before = *table;
        after = (struct hash_table){.size = table->size ? 2 * table->size : FIRST_BUCKETS};
        after.buckets = calloc(after.size, sizeof(struct hash_link *));
        if (!after.buckets)
            return false;
    }
    if (lock)
        mutex_lock(lock);
    for (size_t at = 0; at < before.size; at++) {
        for (struct hash_link *moved = before.buckets[at], *next; moved; moved = next) {
            next = moved->next;
            push(&after, moved, hash);
        }
    }
    push(&after, link, hash);
    *table = after;
    if (lock)
        mutex_unlock(lock);
    free(before.buckets);
    return true;
}

void hash_table_remove(struct hash_table *table, struct hash_link *link, hash_function *hash, struct mutex *lock)
{
    struct hash_link **place = bucket_of(table, hash(link));
    struct hash_link **unused = table->count == 1 ? table->buckets : NULL;

    while (*place != link) {
        assert(*place);
        place = &(*place)->next;
    }
    if (lock)
        mutex_lock(lock);
    *place = link->next;
    table->count--;
    if (unused)
        *table = (struct hash_table){0};
    if (lock)
        mutex_unlock(lock);
    free(unused);
}

void hash_table_clear(struct hash_table *table, void (*release)(void *record))
{
    for (size_t at = 0; at < table->size; at++) {
        for (struct hash_link *link = table->buckets[at], *next; link; link = next) {
            next = link->next;
            release(link);
        }
    }
    free(table->buckets);
    *table = (struct hash_table){0};
}
