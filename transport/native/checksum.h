/*
 * The hashes of base/checksum.py, by the system's libxxhash. Any thread may call these functions.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "transport/native/constants.h"

#define HASHES_BYTES_MAX (CHUNK_BYTES_MAX / BLOCK_BYTES * BLOCK_HASH_BYTES)

/* The size of the hashes of all blocks of a chunk. */
static inline size_t checksum_hashes_bytes(size_t chunk_bytes)
{
    return (chunk_bytes + BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_HASH_BYTES;
}

/* XXH3 with 64 bits. */
uint64_t checksum_of(const void *bytes, size_t size);

/* Writes the hash of each block; the last may be short. */
void checksum_block_hashes(const void *bytes, size_t size, unsigned char *hashes);

/* Whether these are the hashes of all blocks of the chunk with that hash. */
bool checksum_hashes_fit(const void *hashes, size_t size, const unsigned char chunk_hash[CHUNK_HASH_BYTES]);

/* Whether each block has its hash. ``hashes`` begin with that of the first. */
bool checksum_blocks_fit(const void *blocks, size_t size, const unsigned char *hashes);
