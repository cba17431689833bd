/*
 * Remembers which blocks the kernel was given, so that readahead can skip them.
 *
 * The kernel probably still has these blocks in its page cache. Without this table, a scan of a file that is partly
 * cached, such as a mapped model, would fetch the cached parts again.
 *
 * The table is a hint. It has a fixed number of slots, each with one bit for each block of RUN_BYTES_MAX of a chunk,
 * and a collision overwrites the slot. If the kernel asks for a block a second time, it is evidently dropping pages.
 * Then ``given_era`` rises, which changes every key, and so forgets all blocks at once.
 */
#include "engine.h"

_Static_assert(RUN_BYTES_MAX / BLOCK_BYTES == 64, "a bit for each block");

/* Returns the slot for this offset of the chunk, and in ``key`` what the slot holds if it is about that offset. */
static struct given *slot_of(struct engine *engine, const struct range *of, size_t offset, uint64_t *key)
{
    uint64_t place[] = {of->chunk, of->fragment, offset / RUN_BYTES_MAX, engine->given_era};

    assert_held(&engine->lock);
    *key = checksum_of(place, sizeof place);
    return &engine->given[*key % GIVEN];
}

static uint64_t bit_of(size_t offset)
{
    return 1ull << offset % RUN_BYTES_MAX / BLOCK_BYTES;
}

bool given_has(struct engine *engine, const struct range *of, size_t offset)
{
    uint64_t key;
    const struct given *slot = slot_of(engine, of, offset, &key);

    return slot->key == key && slot->blocks & bit_of(offset);
}

/* Only whole blocks count; the last block of a chunk may be short. */
void given_note(struct engine *engine, const struct range *range)
{
    size_t end = range->offset + range->length;

    for (size_t at = round_up(range->offset, BLOCK_BYTES);
         at < end && smaller(at + BLOCK_BYTES, range->chunk_bytes) <= end; at += BLOCK_BYTES) {
        struct given *slot;
        uint64_t key;

        engine->given_era += given_has(engine, range, at);
        slot = slot_of(engine, range, at, &key);
        *slot = (struct given){key, (slot->key == key ? slot->blocks : 0) | bit_of(at)};
    }
}
