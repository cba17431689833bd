/* The engine's copy of the cluster map. Python's thread builds one without the lock, and then swaps it in. */
#include "engine.h"

#include <stdlib.h>
#include <string.h>

#define GROUPS (1u << (64 - CHUNK_SEQUENCE_BITS))

static int compare_ids(const void *id, const void *target)
{
    uint32_t one = *(const uint32_t *)id, other = ((const struct target *)target)->id;

    return (one > other) - (one < other);
}

struct target *map_target(const struct map *map, uint32_t id)
{
    return map->targets ? bsearch(&id, map->targets, map->targets_count, sizeof *map->targets, compare_ids) : NULL;
}

bool map_set_targets(struct engine *engine, struct map *map, const uint32_t *pairs, size_t count)
{
    assert_not_held(&engine->lock);
    map->targets = calloc(count + 1, sizeof *map->targets);
    if (!map->targets)
        return false;
    map->targets_count = count;
    for (struct target *target = map->targets; target < map->targets + count; target++, pairs += 2) {
        const struct target *before = map_target(&engine->map, pairs[0]);

        *target = (struct target){pairs[0], server_numbered(engine, pairs[1]), before ? before->remote_until_ms : 0};
        if (!target->server)
            return false;
        map->has_several_servers |= target->server != map->targets->server;
    }
    return true;
}

bool map_set_groups(struct map *map, const uint32_t *groups, size_t words)
{
    map->groups = calloc(words + 1, sizeof *map->groups);
    map->group_at = calloc(GROUPS, sizeof *map->group_at);
    if (!map->groups || !map->group_at)
        return false;
    memcpy(map->groups, groups, words * sizeof *groups);
    for (size_t at = 0; at < words; at += 2 + groups[at + 1]) {
        if (words - at <= 2 || groups[at] >= GROUPS || !groups[at + 1] || groups[at + 1] > words - at - 2)
            return false;
        map->group_at[groups[at]] = (uint32_t)at + 1;
    }
    return true;
}

void map_free(struct map *map)
{
    free(map->targets);
    free(map->groups);
    free(map->group_at);
}
