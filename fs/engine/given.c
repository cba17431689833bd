/*
 * The blocks that the kernel has asked for. It probably still has them, so readahead leaves them out: a scan of a file
 * that is partly cached, as of a mapped model, would fetch those parts again. If the kernel does ask for one again, it
 * does not keep them, and all are forgotten.
 */
#include "engine.h"

_Static_assert(RUN_BYTES_MAX / BLOCK_BYTES == 64, "a bit for each block");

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
