/* Chooses the copy from which a run is fetched. */
#include "engine.h"

#define ATTEMPTS_MAX 16

/* For a small chunk one GET costs less than asking where it lies. */
static bool may_be_local(const struct target *target, const struct range *range, int64_t now_ms)
{
    return range->chunk_bytes > GET_MANY_CHUNK_BYTES_MAX && now_ms >= target->remote_until_ms;
}

/* In the order of Placement.replicas() in fs/chunks/placement.py, so that Python meets the same damage, and reports it.
 */
static struct target *choose(struct engine *engine, const struct range *range, int64_t now_ms)
{
    uint32_t at =
        engine->map.group_at && !engine->is_closed ? engine->map.group_at[range->chunk >> CHUNK_SEQUENCE_BITS] : 0;
    uint64_t sequence = range->chunk & CHUNK_SEQUENCE_MAX;
    uint64_t first = range->fragment ? range->fragment - 1u : (sequence + engine->map.salt) * 0x9e3779b97f4a7c15u >> 32;
    size_t count = at ? engine->map.groups[at] : 0, tries = range->fragment ? first < count : count;

    assert_held(&engine->lock);
    for (size_t i = 0; i < tries; i++) {
        struct target *target = map_target(&engine->map, engine->map.groups[at + 1 + (first + i) % count]);

        if (target && now_ms >= target->server->avoid_until_ms)
            return target;
    }
    return NULL;
}

bool routes_reach(struct engine *engine, const struct range *range)
{
    return choose(engine, range, stream_now_ms()) != NULL;
}

void route(struct engine *engine, struct run *run)
{
    int64_t now_ms = stream_now_ms();
    struct target *target = choose(engine, &run->at, now_ms);
    bool is_local;

    if (!target || ++run->attempts > ATTEMPTS_MAX || !engine_has_worker(engine)) {
        cache_fill(engine, run, NULL, FETCHED);
        return;
    }
    run->target = target->id;
    is_local =
        run->local != NOT_LOCAL && engine->workers.hanging < HANGING_MAX && may_be_local(target, &run->at, now_ms);
    if (!*engine->node_cache.directory || now_ms < engine->node_cache.avoid_until_ms ||
        engine->workers.hanging >= HANGING_MAX)
        run->is_past_node_cache = true;
    if (!run->is_past_node_cache || (is_local && locations_have(engine, run))) {
        queue_add(&engine->disks, run);
    } else if (is_local && run->local == MAY_LOCATE) {
        queue_add(&engine->unlocated, run);
        engine_wake_python(engine);
    } else {
        queue_add(&target->server->queue, run);
        server_enlist(engine, target->server);
    }
}

void queue_reroute(struct engine *engine, struct queue *queue, uint32_t target)
{
    struct runs all = TAILQ_HEAD_INITIALIZER(all);

    TAILQ_CONCAT(&all, &queue->urgent, in_list);
    TAILQ_CONCAT(&all, &queue->ahead, in_list);
    for (struct run *run; (run = TAILQ_FIRST(&all));) {
        TAILQ_REMOVE(&all, run, in_list);
        run->queue = NULL;
        if (target && run->target != target)
            queue_add(queue, run);
        else
            route(engine, run);
    }
}

void server_avoid(struct engine *engine, struct server *server, int64_t ms)
{
    server->avoid_until_ms = stream_now_ms() + ms;
    while (!LIST_EMPTY(&server->idle))
        link_end(engine, LIST_FIRST(&server->idle), 0);
    queue_reroute(engine, &server->queue, 0);
}
