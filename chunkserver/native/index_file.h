/*
 * Looks chunks up in a target's index (chunkserver/store/index.py) while Python changes it, without a lock or a copy.
 *
 * The file has the format of LMDB 0.9. Commit N writes meta page N % 2 last, and no page of its tree is used again before commit
 * N + 2 has replaced that meta page. So a lookup holds if its meta page is the same afterwards. Until then any page may be
 * anything, which is why liblmdb cannot do this: it trusts its pages. Here each offset is checked, and nothing is mapped.
 */
#pragma once

#include <stdint.h>

#include "transport/native/checksum.h"

/* `Row`, as it is stored. */
struct __attribute__((packed)) row {
    uint32_t segment;
    uint64_t position;
    uint32_t chunk_bytes;
    uint64_t stored_ns;
    unsigned char chunk_hash[CHUNK_HASH_BYTES];
};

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

/* Begin with {.fd = ...}. Lookups see the index as it was at the first of them, or later. */
struct index_view {
    int fd;
    bool has_snapshot;
    struct lmdb_meta meta;
    struct lmdb_tree chunks;
};

enum lookup { FOUND, ABSENT, UNKNOWN /* the file is damaged, unreadable, of another format, or changes too fast */ };

enum lookup index_find(struct index_view *view, uint64_t chunk, struct row *row);
