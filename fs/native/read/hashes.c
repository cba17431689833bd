#define _GNU_SOURCE
#include "read/hashes.h"

#include <dlfcn.h>
#include <endian.h>
#include <string.h>

struct hash_128 { /* XXH128_hash_t of xxhash.h */
    uint64_t low, high;
};

static uint64_t (*xxh3_64)(const void *, size_t);
static struct hash_128 (*xxh3_128)(const void *, size_t);

bool hash_with(const char *library)
{
    static const char long_input[4096];
    void *handle = dlopen(library, RTLD_NOW | RTLD_LOCAL);

    if (!handle)
        return false;
    xxh3_64 = dlsym(handle, "XXH3_64bits_dispatch"); /* on x86 it chooses the widest vectors that the processor has */
    if (!xxh3_64)
        xxh3_64 = dlsym(handle, "XXH3_64bits");
    xxh3_128 = dlsym(handle, "XXH3_128bits");
    if (!xxh3_64 || !xxh3_128)
        return false;
    (void)xxh3_64(long_input, sizeof long_input); /* it chooses in its first long call, without a lock */
    return true;
}

uint64_t hash_of(const void *bytes, size_t size)
{
    return xxh3_64(bytes, size);
}

bool hashes_fit(const unsigned char *hashes, size_t size, const unsigned char *chunk_hash)
{
    struct hash_128 hash = xxh3_128(hashes, size);
    uint64_t canonical[] = {htobe64(hash.high), htobe64(hash.low)};

    return !memcmp(canonical, chunk_hash, CHUNK_HASH_BYTES);
}

bool blocks_fit(const char *blocks, size_t size, const unsigned char *hashes)
{
    for (size_t at = 0; at < size; at += BLOCK_BYTES, hashes += BLOCK_HASH_BYTES) {
        uint64_t canonical = htobe64(xxh3_64(blocks + at, size - at < BLOCK_BYTES ? size - at : BLOCK_BYTES));

        if (memcmp(&canonical, hashes, BLOCK_HASH_BYTES))
            return false;
    }
    return true;
}
