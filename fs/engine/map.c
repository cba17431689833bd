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

static int compare_servers(const void *first, const void *second)
{
    uint32_t one = (*(struct server *const *)first)->number, other = (*(struct server *const *)second)->number;

    return (one > other) - (one < other);
}

struct target *map_target(const struct map *map, uint32_t id)
{
    struct target *target =
        map->targets ? bsearch(&id, map->targets, map->targets_count, sizeof *map->targets, compare_ids) : NULL;

    while (target && target > map->targets && target[-1].id == id)
        target--;
    return target;
}

struct target *map_next_path(const struct map *map, struct target *target)
{
    return target + 1 < map->targets + map->targets_count && target[1].id == target->id ? target + 1 : NULL;
}

struct target *map_target_at(const struct map *map, uint32_t id, const struct queue *queue)
{
    struct target *first = map_target(map, id);

    for (struct target *target = first; target; target = map_next_path(map, target))
        if (&target->server->queue == queue)
            return target;
    return first;
}

bool map_set_targets(struct engine *engine, struct map *map, const uint32_t *pairs, size_t count)
{
    assert_not_held(&engine->lock);
    map->targets = calloc(count + 1, sizeof *map->targets);
    map->servers = calloc(count + 1, sizeof(struct server *));
    if (!map->targets || !map->servers)
        return false;
    map->targets_count = count;
    for (struct target *target = map->targets; target < map->targets + count; target++, pairs += 2) {
        *target = (struct target){.id = pairs[0], .server = server_numbered(engine, pairs[1])};
        if (!target->server)
            return false;
        map->servers[target - map->targets] = target->server;
    }
    qsort(map->servers, count, sizeof(struct server *), compare_servers);
    for (size_t i = 0; i < count; i++)
        if (!i || map->servers[i] != map->servers[map->servers_count - 1])
            map->servers[map->servers_count++] = map->servers[i];
    return true;
}

void map_inherit(struct map *map, const struct map *before)
{
    for (struct target *target = map->targets; target < map->targets + map->targets_count; target++) {
        struct server *server = target->server;
        const struct target *old = map_target_at(before, target->id, &server->queue);

        if (!old)
            continue;
        if (old->server == server)
            *target = *old;
        target->remote_until_ms = map_target(before, target->id)->remote_until_ms;
    }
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
    free(map->servers);
    free(map->groups);
    free(map->group_at);
}
