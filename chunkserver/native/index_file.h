/*
 * Looks chunks up in a target's index (chunkserver/store/index.py) while Python changes it, without a lock or a copy.
 *
 * The file has the format of LMDB 0.9. Commit N writes meta page N % 2 last, and no page of its tree is used again
 * before commit N + 2 has replaced that meta page. So a lookup holds if its meta page is the same afterwards. Until
 * then any page may be anything, which is why liblmdb cannot do this: it trusts its pages.
 */
#pragma once

#include "transport/native/checksum.h"
#include "transport/native/lmdb_file.h"

/* `Row`, as it is stored. */
struct __attribute__((packed)) row {
    uint32_t segment;
    uint64_t position;
    uint32_t chunk_bytes;
    uint64_t stored_ns;
    unsigned char chunk_hash[CHUNK_HASH_BYTES];
};

/* Begin with {.fd = ...}. Lookups see the index as it was at the first of them, or later. */
struct index_view {
    int fd;
    bool has_snapshot;
    struct lmdb_meta meta;
    struct lmdb_tree chunks;
};

enum lookup index_find(struct index_view *view, uint64_t chunk, struct row *row);
