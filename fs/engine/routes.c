/* Chooses the copy from which a run is fetched: the one that is expected to deliver it first. */
#include "engine.h"

#define ATTEMPTS_MAX 16
#define SLOWER_FACTOR 2 /* smaller differences of speed are taken for noise, */
#define SLOWER_US 2000 /* and so are those that cost less time */
#define MOVE_FACTOR 1.5
#define SLOW_FRAGMENT_FACTOR 4
#define SLOW_FRAGMENT_US 50000

/* For a small chunk one GET costs less than asking where it lies. */
static bool may_be_local(const struct engine *engine, const struct target *target, const struct range *range,
                         int64_t now_ms)
{
    return range->chunk_bytes > GET_MANY_CHUNK_BYTES_MAX &&
           now_ms >= map_target(&engine->map, target->id)->remote_until_ms;
}

/* What the server would deliver before a run that is queued now. */
static size_t bytes_before(const struct server *server, bool is_urgent)
{
    return server->owed_bytes + (is_urgent ? server->queue.urgent_bytes : server->queue.bytes);
}

/* Whether ``other`` would deliver ``other_bytes`` ``factor`` times sooner than ``one`` would ``one_bytes``. */
static bool is_sooner(struct engine *engine, const struct target *other, size_t other_bytes, const struct target *one,
                      size_t one_bytes, double factor, int64_t now_us)
{
    double one_pace = pace_us_per_byte(engine, one->server), other_pace = pace_us_per_byte(engine, other->server);
    double slow = one_pace > other_pace ? one_pace : other_pace, quick = one_pace + other_pace - slow;

    if (slow < SLOWER_FACTOR * quick || (slow - quick) * (double)larger(one_bytes, other_bytes) < SLOWER_US)
        one_pace = other_pace = quick;
    return factor * ((double)other_bytes * other_pace + (double)pace_disk_lag_us(other, now_us)) <
           (double)one_bytes * one_pace + (double)pace_disk_lag_us(one, now_us);
}

/* Whether Python would compute the fragment from the others much sooner than its server delivers so many bytes. An only
 * server has the others too. */
static bool is_slow_fragment(struct engine *engine, const struct range *range, const struct target *target,
                             size_t bytes)
{
    double pace = pace_us_per_byte(engine, target->server), typical = engine->typical_us_per_byte;

    return engine->map.servers_count > 1 && pace > SLOW_FRAGMENT_FACTOR * typical &&
           (double)bytes * pace > SLOW_FRAGMENT_US + SLOW_FRAGMENT_FACTOR * typical * (double)rebuilt_bytes(range);
}

/* The target to fetch the range from. Among equal copies it is the first in the order of Placement.replicas() in
 * fs/chunks/placement.py, which keeps the servers' caches warm. If that may be on a local disk, it is taken in any
 * case. NULL: all are down, avoided, on ``except``, or the target ``except_id``. */
static struct target *choose(struct engine *engine, const struct range *range, bool is_urgent,
                             const struct server *except, uint32_t except_id, int64_t now_us)
{
    uint32_t at =
        engine->map.group_at && !engine->is_closed ? engine->map.group_at[range->chunk >> CHUNK_SEQUENCE_BITS] : 0;
    uint64_t sequence = range->chunk & CHUNK_SEQUENCE_MAX;
    uint64_t first = range->fragment ? range->fragment - 1u : (sequence + engine->map.salt) * 0x9e3779b97f4a7c15u >> 32;
    size_t count = at ? engine->map.groups[at] : 0, tries = range->fragment ? first < count : count, best_bytes = 0;
    struct target *best = NULL;

    assert_held(&engine->lock);
    for (size_t i = 0; i < tries; i++) {
        struct target *target = map_target(&engine->map, engine->map.groups[at + 1 + (first + i) % count]);

        for (; target && target->id != except_id; target = map_next_path(&engine->map, target)) {
            size_t bytes;

            if (target->server == except || now_us / 1000 < target->server->avoid_until_ms)
                continue;
            if (!best && !except && may_be_local(engine, target, range, now_us / 1000))
                return target;
            pace_update(target->server, now_us);
            bytes = bytes_before(target->server, is_urgent) + range->length;
            if (!best || is_sooner(engine, target, bytes, best, best_bytes, 1, now_us)) {
                best = target;
                best_bytes = bytes;
            }
        }
    }
    return best;
}

bool routes_reach(struct engine *engine, const struct range *range)
{
    return choose(engine, range, true, NULL, 0, now_in_us()) != NULL;
}

bool routes_allow_exact(struct engine *engine, const struct range *range)
{
    int64_t now_us = now_in_us(), now_ms = now_us / 1000;
    const struct target *target = *engine->node_cache.directory ? NULL : choose(engine, range, true, NULL, 0, now_us);

    return target && !may_be_local(engine, target, range, now_ms) && now_ms >= target->server->no_exact_until_ms;
}

size_t routes_request_bytes(struct engine *engine, const struct range *range)
{
    const struct target *target = choose(engine, range, true, NULL, 0, now_in_us());

    return target ? pace_request_bytes(target->server) : 0;
}

struct target *routes_other_copy(struct engine *engine, const struct run *run, const struct server *server,
                                 uint32_t except_id, int64_t now_us)
{
    return choose(engine, &run->at, run->is_urgent, server, except_id, now_us);
}

/* Ends the run of a slow fragment, so that Python computes it. Returns whether it has. */
static bool leave_slow_fragment(struct engine *engine, struct run *run, const struct target *target,
                                size_t before_bytes, int64_t now_us)
{
    const struct trouble *trouble = troubles_find(engine, &run->at, now_us);

    if (!trouble || !trouble->is_late) {
        if (!is_slow_fragment(engine, &run->at, target, before_bytes + run->at.length))
            return false;
        troubles_note(engine, run, target->id, true);
    }
    if (run->queue)
        queue_remove(run);
    cache_fill(engine, run, NULL, FETCHED);
    return true;
}

bool routes_move(struct engine *engine, struct run *run, size_t before_bytes, int64_t now_us)
{
    struct target *target = map_target_at(&engine->map, run->target, run->queue), *other;

    if (!target)
        return false;
    other = routes_other_copy(engine, run, target->server, 0, now_us);
    if (!other || !is_sooner(engine, other, bytes_before(other->server, run->is_urgent) + run->at.length, target,
                             before_bytes + run->at.length, MOVE_FACTOR, now_us))
        return run->at.fragment && leave_slow_fragment(engine, run, target, before_bytes, now_us);
    queue_remove(run);
    run->target = other->id;
    queue_add(&other->server->queue, run);
    server_enlist(engine, other->server);
    return true;
}

void route(struct engine *engine, struct run *run)
{
    int64_t now_us = now_in_us(), now_ms = now_us / 1000;
    struct target *target;
    bool is_local;

    if (run->fetches)
        return;
    target = choose(engine, &run->at, run->is_urgent, NULL, 0, now_us);
    if (!target || ++run->attempts > ATTEMPTS_MAX || !engine_has_worker(engine)) {
        cache_fill(engine, run, NULL, FETCHED);
        return;
    }
    run->target = target->id;
    is_local = run->local != NOT_LOCAL && engine->workers.hanging < HANGING_MAX &&
               may_be_local(engine, target, &run->at, now_ms);
    if (!*engine->node_cache.directory || now_ms < engine->node_cache.avoid_until_ms ||
        engine->workers.hanging >= HANGING_MAX)
        run->is_past_node_cache = true;
    if (!run->is_past_node_cache || (is_local && locations_have(engine, run))) {
        queue_add(&engine->disks, run);
    } else if (is_local && run->local == MAY_LOCATE) {
        queue_add(&engine->unlocated, run);
        engine_wake_python(engine);
    } else if (!run->at.fragment ||
               !leave_slow_fragment(engine, run, target, bytes_before(target->server, run->is_urgent), now_us)) {
        queue_add(&target->server->queue, run);
        server_enlist(engine, target->server);
    }
}

void queue_reroute(struct engine *engine, struct queue *queue, uint32_t target)
{
    struct runs all = TAILQ_HEAD_INITIALIZER(all);

    TAILQ_CONCAT(&all, &queue->urgent, in_list);
    TAILQ_CONCAT(&all, &queue->ahead, in_list);
    queue_init(queue);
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
