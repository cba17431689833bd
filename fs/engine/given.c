/*
 * Remembers which blocks the kernel was given, so that readahead can skip them.
 *
 * The kernel probably still has these blocks in its page cache. Without this table, a scan of a file that is partly
 * cached, such as a mapped model, would fetch the cached parts again.
 *
 * The table is a hint. It has a fixed number of slots, each with one bit for each block of RUN_BYTES_MAX of a chunk,
 * and a collision overwrites the slot. If the kernel asks for a block a second time, it is evidently dropping pages.
 * Then ``given_era`` rises, which changes every key, and so forgets all blocks at once.
 *
 * Blocks of direct reads have keys of their own. If one is read a second time, several programs load the same file, and
 * the cache grows so that they share one fetch. A lone reader does not pay for that memory.
 */
#include "engine.h"

#define DIRECT_ERA UINT64_MAX

_Static_assert(RUN_BYTES_MAX / BLOCK_BYTES == 64, "a bit for each block");

/* Returns the slot for this offset of the chunk, and in ``key`` what the slot holds if it is about that offset. */
static struct given *slot_of(struct engine *engine, uint64_t era, const struct range *of, size_t offset, uint64_t *key)
{
    uint64_t place[] = {of->chunk, of->fragment, offset / RUN_BYTES_MAX, era};

    assert_held(&engine->lock);
    *key = checksum_of(place, sizeof place);
    return &engine->given[*key % GIVEN];
}

static uint64_t bit_of(size_t offset)
{
    return 1ull << offset % RUN_BYTES_MAX / BLOCK_BYTES;
}

static bool has(struct engine *engine, uint64_t era, const struct range *of, size_t offset)
{
    uint64_t key;
    const struct given *slot = slot_of(engine, era, of, offset, &key);

    return slot->key == key && slot->blocks & bit_of(offset);
}

bool given_has(struct engine *engine, const struct range *of, size_t offset)
{
    return has(engine, engine->given_era, of, offset);
}

/* Only whole blocks count; the last block of a chunk may be short. */
void given_note(struct engine *engine, const struct range *range, bool is_direct)
{
    size_t end = range->offset + range->length;

    for (size_t at = round_up(range->offset, BLOCK_BYTES);
         at < end && smaller(at + BLOCK_BYTES, range->chunk_bytes) <= end; at += BLOCK_BYTES) {
        struct given *slot;
        uint64_t key;

        if (!is_direct)
            engine->given_era += given_has(engine, range, at);
        else if (has(engine, DIRECT_ERA, range, at))
            cache_widen(engine, engine->api.cache_bytes + engine->api.extra_bytes_max);
        slot = slot_of(engine, is_direct ? DIRECT_ERA : engine->given_era, range, at, &key);
        *slot = (struct given){key, (slot->key == key ? slot->blocks : 0) | bit_of(at)};
    }
}
