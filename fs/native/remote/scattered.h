/*
 * Decides which READs of remote chunks are worth a GET of their own. Python serves the others better: a sequential
 * reader gets its readahead (fs/data/readahead.py), and one that returns to the same blocks gets its cache. Only the
 * serving thread calls these functions.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define SCATTERED_BYTES_MAX (256u << 10) /* below this; the kernel's readahead makes larger READs */
#define STREAMS 8                        /* as many streams as Python's readahead tracks */

/* Where the last READs of a file have ended, the latest first. All zeros at first. */
struct streams {
    struct stream {
        uint64_t end;
        bool has_skipped; /* it came there by a short jump forward */
    } last[STREAMS];
};

/* Forgets all READs. Python's cache holds this many blocks. */
void scattered_begin(size_t cache_blocks);

/* Records the READ. */
bool is_scattered(struct streams *streams, uint64_t node, uint64_t offset, uint64_t size);
