/*
 * Reads the rows of one state of the store from its mapped file: a B+tree in the format of LMDB 0.9, with the checksums
 * of mds/store/row_checksum.py and the pieces of mds/store/long_values.py. It takes no lock: a transaction that Python
 * keeps open pins the pages. LMDB itself cannot be used, because a process may open a file only once, and the binding
 * has no interface for C.
 *
 * Every number from the file is checked before it is used. A failure sticks: no row is found after it, so a caller
 * checks ``failed`` once, at its end.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "transport/native/constants.h"

#define TREE_DEPTH_MAX 32
#define KEY_BYTES_MAX 511
#define WINDOWS_KEPT 64

/* The windows of the file that one request has had the kernel read, as mds/store/read_around.py does. */
struct windows {
    uint64_t ends[WINDOWS_KEPT]; /* the number of each plus one, at that number modulo WINDOWS_KEPT */
};

struct tree {
    const unsigned char *map;
    uint64_t page_bytes, pages, root;
    bool failed;
    struct windows *ahead; /* NULL: only the pages that are needed are read */
};

struct span {
    const unsigned char *at;
    size_t size;
};

/* A verified copy. */
struct row {
    struct span key, value; /* in ``bytes`` */
    unsigned char bytes[KEY_BYTES_MAX + STORE_VALUE_BYTES_MAX];
};

/* Begin with {0}, and use it in one tree. A search tries the leaf of the last one first. */
struct cursor {
    struct tree *tree;
    int depth; /* 0: behind the last row */
    struct level {
        const unsigned char *page;
        unsigned at, count;
        bool is_leaf;
    } levels[TREE_DEPTH_MAX];
};

bool cursor_get(struct cursor *cursor, struct tree *tree, struct span key, struct row *row);

/* Goes to the first row whose key is not below this one. */
void cursor_seek(struct cursor *cursor, struct tree *tree, struct span first);
/* Takes that row if its key is below ``end``, and goes to the next. */
bool cursor_take(struct cursor *cursor, struct span end, struct row *row);
