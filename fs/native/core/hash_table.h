/*
 * A hash table with chaining, of records that begin with a struct hash_link. It does not own them.
 *
 * One thread changes it. If others read it, they hold ``lock``, which a change takes only to relink, and not to
 * allocate or free. Otherwise ``lock`` is NULL.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "transport/native/threads.h"

struct hash_link {
    struct hash_link *next;
};

struct hash_table {
    struct hash_link **buckets; /* NULL while it is empty */
    uint32_t size; /* buckets: 0, or a power of two that is at least the count */
    uint32_t count;
};

typedef uint64_t hash_function(const struct hash_link *link);

uint64_t hash_of_node(uint64_t node);
uint64_t hash_of_name(uint64_t parent, const char *bytes, size_t length);

/* The chain with all records of this hash. */
struct hash_link *hash_table_chain(const struct hash_table *table, uint64_t hash);

/* The record after this one; NULL after the last. Pass NULL to begin. Others may be removed between two calls. */
struct hash_link *hash_table_next(const struct hash_table *table, const struct hash_link *link, hash_function *hash);

/* False: there is no memory, and nothing has changed. */
bool hash_table_add(struct hash_table *table, struct hash_link *link, hash_function *hash, struct mutex *lock);
void hash_table_remove(struct hash_table *table, struct hash_link *link, hash_function *hash, struct mutex *lock);

/* Passes each record to ``release``. No other thread may read the table. */
void hash_table_clear(struct hash_table *table, void (*release)(void *record));
