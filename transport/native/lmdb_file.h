/* Reads a file in the format of LMDB 0.9 without the library. Each offset is checked, and nothing is mapped. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define LMDB_PAGE_BYTES_MAX 32768

struct lmdb_tree {
    uint32_t page_bytes; /* in the tree of free pages only */
    uint16_t flags, depth;
    uint64_t counts[4], root;
};

struct lmdb_meta {
    uint64_t page_header[2];
    uint32_t magic, version;
    uint64_t address, map_bytes;
    struct lmdb_tree free_pages, tables;
    uint64_t last_page, commit;
};

enum lookup {
    FOUND,
    ABSENT,
    UNKNOWN /* the file is damaged, unreadable, of another format, or changes too fast */
};

/* Set the fields up to ``pages``: room for ``slots`` pages, each beginning with 8 zeros. After UNKNOWN, seek again. */
struct lmdb_cursor {
    int fd;
    uint64_t page_bytes, root, slots, *pages;
    const unsigned char *key, *value; /* NULL: the tree is empty. A value in pages of its own has no bytes here. */
    size_t key_bytes, value_bytes, at, next_bytes, own_page; /* the first of those pages, or 0 */
    const struct page *leaf;
    unsigned char next[512]; /* the least key that the next leaf may have */
};

/* The newer of the two. */
bool lmdb_read_meta(int fd, struct lmdb_meta *meta);
/* After ABSENT the cursor is at a neighbour of the key. */
enum lookup lmdb_seek(struct lmdb_cursor *cursor, const void *key, size_t key_bytes);
enum lookup lmdb_next(struct lmdb_cursor *cursor);
