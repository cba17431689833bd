#define _GNU_SOURCE
#include "pieces.h"

#include <dlfcn.h>
#include <endian.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define BLOCK_HASH_BYTES 8
#define POSITION_MAX ((uint64_t)1 << 62)

enum { HASHES_UNKNOWN, HASHES_COPYING, HASHES_VERIFIED };

struct hash_128 { /* XXH128_hash_t of xxhash.h */
    uint64_t low, high;
};

static uint64_t (*xxh3_64)(const void *, size_t);
static struct hash_128 (*xxh3_128)(const void *, size_t);

bool hash_with(const char *library)
{
    void *handle = dlopen(library, RTLD_NOW | RTLD_LOCAL);

    if (!handle)
        return false;
    xxh3_64 = dlsym(handle, "XXH3_64bits_dispatch"); /* on x86 it chooses the widest vectors that the processor has */
    if (!xxh3_64)
        xxh3_64 = dlsym(handle, "XXH3_64bits");
    xxh3_128 = dlsym(handle, "XXH3_128bits");
    if (!xxh3_64 || !xxh3_128)
        return false;
    (void)xxh3_64((char[PAGE_BYTES]){0}, PAGE_BYTES); /* it chooses in its first long call, without a lock */
    return true;
}

static uint64_t round_up(uint64_t bytes, uint64_t unit)
{
    return (bytes + unit - 1) / unit * unit;
}

static size_t hashes_bytes(const struct place *at)
{
    return round_up(at->chunk_bytes, BLOCK_BYTES) / BLOCK_BYTES * BLOCK_HASH_BYTES;
}

/* The place comes from a chunkserver, the rest from the metadata service. */
static bool is_possible(const struct place *at)
{
    return at->chunk_bytes <= CHUNK_BYTES_MAX && at->chunk_offset < at->chunk_bytes && at->length &&
           at->length <= at->chunk_bytes - at->chunk_offset && at->offset <= POSITION_MAX &&
           at->position <= POSITION_MAX && at->data_offset <= BLOCK_BYTES && at->hashes_offset <= at->data_offset &&
           hashes_bytes(at) <= at->data_offset - at->hashes_offset;
}

struct piece *piece_new(const struct place *at)
{
    struct piece *piece = is_possible(at) ? calloc(1, sizeof *piece + hashes_bytes(at)) : NULL;

    if (piece) {
        piece->at = *at;
        piece->users = 1;
    }
    return piece;
}

void piece_release(struct piece *piece)
{
    if (!--piece->users)
        free(piece);
}

struct segment *segment_new(int fd)
{
    struct segment *segment = malloc(sizeof *segment);

    if (!segment || (segment->fd = fcntl(fd, F_DUPFD_CLOEXEC, 0)) < 0) {
        free(segment);
        return NULL;
    }
    segment->users = 1;
    return segment;
}

void segment_release(struct segment *segment)
{
    if (!--segment->users) {
        close(segment->fd);
        free(segment);
    }
}

size_t piece_room(size_t length)
{
    return round_up(length, BLOCK_BYTES) + BLOCK_BYTES;
}

/* A record is padded to whole pages, which a direct read needs. */
static bool read_pages(const struct segment *segment, char *buffer, size_t size, uint64_t position)
{
    return pread(segment->fd, buffer, round_up(size, PAGE_BYTES), (off_t)position) >= (ssize_t)size;
}

/* The verified hashes of the chunk's blocks, in the piece or in ``spare``; NULL if the record has others. */
static const unsigned char *block_hashes(struct piece *piece, const struct segment *segment, char *buffer,
                                         unsigned char *spare)
{
    const struct place *at = &piece->at;
    int unknown = HASHES_UNKNOWN;
    struct hash_128 hash;
    uint64_t canonical[2];

    if (piece->hashes_are == HASHES_VERIFIED)
        return piece->hashes;
    if (!read_pages(segment, buffer, at->data_offset, at->position))
        return NULL;
    memcpy(spare, buffer + at->hashes_offset, hashes_bytes(at));
    hash = xxh3_128(spare, hashes_bytes(at));
    canonical[0] = htobe64(hash.high);
    canonical[1] = htobe64(hash.low);
    if (memcmp(canonical, at->chunk_hash, sizeof canonical))
        return NULL;
    if (atomic_compare_exchange_strong(&piece->hashes_are, &unknown, HASHES_COPYING)) {
        memcpy(piece->hashes, spare, hashes_bytes(at));
        piece->hashes_are = HASHES_VERIFIED;
    }
    return spare;
}

const char *piece_read(struct piece *piece, const struct segment *segment, uint64_t offset, size_t length, char *buffer)
{
    const struct place *at = &piece->at;
    unsigned char spare[CHUNK_BYTES_MAX / BLOCK_BYTES * BLOCK_HASH_BYTES];
    const unsigned char *hashes = block_hashes(piece, segment, buffer, spare);
    uint64_t first = offset - at->offset + at->chunk_offset;
    uint64_t start = first / BLOCK_BYTES * BLOCK_BYTES, stop = round_up(first + length, BLOCK_BYTES);

    if (stop > at->chunk_bytes)
        stop = at->chunk_bytes;
    if (!hashes || !read_pages(segment, buffer, stop - start, at->position + at->data_offset + start))
        return NULL;
    for (uint64_t block = start; block < stop; block += BLOCK_BYTES) {
        size_t size = stop - block < BLOCK_BYTES ? stop - block : BLOCK_BYTES;
        uint64_t canonical = htobe64(xxh3_64(buffer + (block - start), size));

        if (memcmp(&canonical, hashes + block / BLOCK_BYTES * BLOCK_HASH_BYTES, BLOCK_HASH_BYTES))
            return NULL;
    }
    return buffer + (first - start);
}
