/*
 * A hash table of entries that begin with an inode number. Linear probing with backward-shift deletion, so there are no
 * tombstones. It has no lock of its own.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

struct node_table {
    size_t entry_size; /* at least 8: an entry's first field is its number; 0: a free slot */
    size_t count_max; /* beyond this, insertions fail */
    char *slots; /* NULL: none yet */
    size_t mask; /* number of slots minus one; that number is a power of two, at least twice the count */
    size_t count;
};

/* NULL if it is not there. The pointer is valid until the table changes. */
void *node_table_find(const struct node_table *table, uint64_t node);

/* The entry that is there, or a new one, all zeros except for its number; NULL if there is no room or no memory. The
 * pointer is valid as long as one from find. */
void *node_table_put(struct node_table *table, uint64_t node);

/* Removes ``entry``, which must be a current result of find. */
void node_table_take_out(struct node_table *table, void *entry);

/* The entry after this one; NULL after the last. Pass NULL to begin. The table must not change meanwhile. */
void *node_table_next(const struct node_table *table, const void *entry);

void node_table_clear(struct node_table *table);
