#include "remote/scattered.h"

#include <string.h>

#include "read/hashes.h"

#define SKIP_BYTES_MAX (1u << 20) /* Python reads ahead for a program that skips at most this much */
#define BLOCKS_MAX 65536
#define WHOLE 4096                /* the fixed-point value of 1 */
#define AVERAGED 64               /* READs */

/* A model of Python's cache, as if that had served all small READs. */
static struct {
    uint32_t blocks[BLOCKS_MAX]; /* a part of the hash of each; another part chooses the slot */
    size_t count;
    unsigned hits; /* their share of the last READs */
} cache;

void scattered_begin(size_t cache_blocks)
{
    memset(cache.blocks, 0, cache.count * sizeof *cache.blocks);
    cache.count = cache_blocks < BLOCKS_MAX ? cache_blocks : BLOCKS_MAX;
    cache.hits = 0;
}

/* Single hits do not count: the block would be there only if Python had also served the misses. */
static bool is_cache_better(uint64_t node, uint64_t offset)
{
    uint64_t block[] = {node, offset / BLOCK_BYTES}, hash = hash_of(block, sizeof block);
    uint32_t *slot;

    if (!cache.count)
        return false;
    slot = &cache.blocks[(hash >> 32) % cache.count];
    cache.hits -= cache.hits / AVERAGED;
    cache.hits += *slot == (uint32_t)hash ? WHOLE / AVERAGED : 0;
    *slot = (uint32_t)hash;
    return cache.hits > WHOLE * 2 / 3; /* at that hit rate, a cache with expensive misses costs as much as none */
}

/* One short jump forward happens by chance; two in a row seldom do. */
static bool goes_on(struct streams *streams, uint64_t offset, uint64_t size)
{
    struct stream *last = streams->last;
    size_t i = 0;
    bool is_near, is_stream;

    while (!(is_near = last[i].end && offset - last[i].end <= SKIP_BYTES_MAX) && i < STREAMS - 1)
        i++;
    is_stream = is_near && (offset == last[i].end || last[i].has_skipped);
    memmove(last + 1, last, i * sizeof *last);
    last[0] = (struct stream){offset + size, is_near};
    return is_stream;
}

bool is_scattered(struct streams *streams, uint64_t node, uint64_t offset, uint64_t size)
{
    return !goes_on(streams, offset, size) && size < SCATTERED_BYTES_MAX && !is_cache_better(node, offset);
}
