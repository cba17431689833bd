/*
 * The hashes of base/checksum.py, by the library of the Python package xxhash. Any thread may call these functions.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define BLOCK_BYTES 65536
#define BLOCK_HASH_BYTES 8
#define CHUNK_HASH_BYTES 16
#define CHUNK_BYTES_MAX (64u << 20)
#define HASHES_BYTES_MAX (CHUNK_BYTES_MAX / BLOCK_BYTES * BLOCK_HASH_BYTES)

/* Loads xxHash from this shared library. Call it once, before anything is hashed. False: the library lacks it. */
bool hash_with(const char *library);

uint64_t hash_of(const void *bytes, size_t size);

/* Whether these are the hashes of all blocks of the chunk with that hash. */
bool hashes_fit(const unsigned char *hashes, size_t size, const unsigned char *chunk_hash);

/* Whether each block has its hash. ``hashes`` begin with that of the first. */
bool blocks_fit(const char *blocks, size_t size, const unsigned char *hashes);
