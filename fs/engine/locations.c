/* Where chunks lie on the disks of this machine, and the segments that their chunkservers have handed over. */
#include "engine.h"

#define POSITION_MAX ((uint64_t)1 << 62)

/* Chunks of a file have consecutive numbers, so they do not displace each other. */
static struct location *slot_of(struct engine *engine, uint64_t chunk, uint32_t target)
{
    assert_held(&engine->lock);
    return &engine->locations[(chunk + target * 4099u) % LOCATIONS];
}

struct location *locations_find(struct engine *engine, const struct run *run)
{
    struct location *location = slot_of(engine, run->at.chunk, run->target);

    return location->chunk == run->at.chunk && location->target == run->target ? location : NULL;
}

struct segment *locations_segment(struct engine *engine, const struct location *location)
{
    for (struct segment *segment = engine->segments; location && segment < engine->segments + SEGMENTS_MAX; segment++)
        if (segment->is_offered && segment->key == location->segment)
            return segment;
    return NULL;
}

bool locations_have(struct engine *engine, const struct run *run)
{
    return locations_segment(engine, locations_find(engine, run)) != NULL;
}

void locations_set(struct engine *engine, const struct location *location)
{
    if (location->position <= POSITION_MAX && location->data_offset <= BLOCK_BYTES)
        *slot_of(engine, location->chunk, location->target) = *location;
}
