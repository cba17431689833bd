#include "transport/native/checksum.h"

#include <endian.h>
#include <string.h>
#include <sys/param.h>
#include <xxhash.h>

/* Uses the widest vectors that the processor has. Only builds of the library for x86 have it, and not all of them. */
extern XXH64_hash_t XXH3_64bits_dispatch(const void *, size_t) __attribute__((weak));

uint64_t checksum_of(const void *bytes, size_t size)
{
    return XXH3_64bits_dispatch ? XXH3_64bits_dispatch(bytes, size) : XXH3_64bits(bytes, size);
}

/* The library chooses in its first long call, without a lock. */
__attribute__((constructor)) static void choose_vectors(void)
{
    static const char long_input[1024];

    (void)checksum_of(long_input, sizeof long_input);
}

void checksum_block_hashes(const void *bytes, size_t size, unsigned char *hashes)
{
    for (size_t at = 0; at < size; at += BLOCK_BYTES, hashes += BLOCK_HASH_BYTES) {
        uint64_t canonical = htobe64(checksum_of((const char *)bytes + at, MIN(size - at, BLOCK_BYTES)));

        memcpy(hashes, &canonical, BLOCK_HASH_BYTES);
    }
}

bool checksum_hashes_fit(const void *hashes, size_t size, const unsigned char chunk_hash[CHUNK_HASH_BYTES])
{
    XXH128_hash_t hash = XXH3_128bits(hashes, size);
    uint64_t canonical[] = {htobe64(hash.high64), htobe64(hash.low64)};

    return !memcmp(canonical, chunk_hash, CHUNK_HASH_BYTES);
}

bool checksum_blocks_fit(const void *blocks, size_t size, const unsigned char *hashes)
{
    for (size_t at = 0; at < size; at += BLOCK_BYTES, hashes += BLOCK_HASH_BYTES) {
        unsigned char hash[BLOCK_HASH_BYTES];

        checksum_block_hashes((const char *)blocks + at, MIN(size - at, BLOCK_BYTES), hash);
        if (memcmp(hash, hashes, BLOCK_HASH_BYTES))
            return false;
    }
    return true;
}
