/*
 * Tells which READs of remote chunks are worth a GET of their own. Python serves the others better: a program that goes
 * through a file has its readahead (fs/data/readahead.py), and one that returns to the same blocks has its cache. For the
 * thread that serves.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define SCATTERED_BYTES_MAX (256u << 10) /* below this; the kernel's readahead makes larger READs */
#define STREAMS 8                        /* as many as Python follows */

/* Where the last READs of a file have ended, the latest first. All zeros at first. */
struct streams {
    struct stream {
        uint64_t end;
        bool has_skipped; /* it came there by a short jump forward */
    } last[STREAMS];
};

/* Forget all READs. Python's cache holds so many blocks. */
void scattered_begin(size_t cache_blocks);

/* Records the READ. */
bool is_scattered(struct streams *streams, uint64_t node, uint64_t offset, uint64_t size);
