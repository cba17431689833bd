/*
 * Decides when random reads have earned the rest of their chunk.
 *
 * A miss takes a request, which costs as much as some bytes do, whatever it asks for. Once the requests for a chunk
 * have cost as much as all its bytes would, the rest is fetched. So neither sparse nor dense reads cost more than twice
 * what the better choice would have. A chunk that is smaller than that cost is fetched at its first miss, and a large
 * one counts in parts of RUN_BYTES_MAX.
 *
 * Misses are forgotten when those of all chunks have cost as much as the cache holds. Otherwise reads all over a large
 * file would earn every chunk in the end, and each would be evicted before it was of use.
 *
 * The table is a hint: a collision overwrites the slot.
 */
#include "engine.h"

/* The slot of the part with this byte. It is emptied if it was another's, or is too old. */
static struct missed *slot_of(struct engine *engine, const struct range *of, size_t offset)
{
    uint64_t part[] = {of->chunk, of->fragment, offset / RUN_BYTES_MAX}, key = checksum_of(part, sizeof part);
    struct missed *slot = &engine->missed[key % MISSED];

    assert_held(&engine->lock);
    if (slot->key != key || engine->missed_bytes - slot->since_bytes > engine->api.cache_bytes)
        *slot = (struct missed){.key = key, .since_bytes = engine->missed_bytes};
    return slot;
}

bool misses_pay(struct engine *engine, const struct range *of, size_t offset, size_t cost_bytes)
{
    struct missed *slot = slot_of(engine, of, offset);

    engine->missed_bytes += cost_bytes;
    slot->cost_bytes += (uint32_t)cost_bytes;
    if (slot->cost_bytes < smaller(of->chunk_bytes - offset / RUN_BYTES_MAX * RUN_BYTES_MAX, RUN_BYTES_MAX))
        return false;
    slot->key = 0;
    return true;
}

void misses_note_end(struct engine *engine, const struct range *fetched)
{
    slot_of(engine, fetched, fetched->offset)->end = fetched->offset + fetched->length;
}

bool misses_ended_at(struct engine *engine, const struct range *of, size_t offset)
{
    return offset && slot_of(engine, of, offset - 1)->end == offset;
}
