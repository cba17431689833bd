/* Names in directories: a hash table of pointers to records that begin with a struct named. It does not own the
 * records. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "transport/native/constants.h"

struct named {
    uint64_t parent; /* the kernel's node id */
    size_t length;
    const char *bytes; /* not NUL-terminated */
};

struct name_table {
    struct named **slots; /* NULL: none yet */
    size_t mask; /* number of slots minus one; that number is a power of two, at least twice the count */
    size_t count;
};

/* NULL if it is not there. */
struct named *name_table_find(const struct name_table *table, uint64_t parent, const char *bytes, size_t length);

/* Inserts a name, which must be absent. False: there is no memory, and nothing has changed. */
bool name_table_add(struct name_table *table, struct named *name);

/* Removes a name, which must be present. */
void name_table_remove(struct name_table *table, const struct named *name);

/* The next name from slot *at on, wrapping around; *at is then the following slot. The table must not be empty. */
struct named *name_table_next(const struct name_table *table, size_t *at);

/* Calls the function for each name, which it may free, and empties the table. */
void name_table_clear(struct name_table *table, void (*let_go)(struct named *));
