/* Chooses the copy from which a run is fetched, and keeps the queues and links of the servers. */
#include "engine.h"

#include <stdlib.h>
#include <string.h>

#define GROUPS 65536
#define SERVERS_MAX 65536
#define SEQUENCE_BITS 48 /* of a chunk's number; the rest is its group: base/ids.py */
#define ATTEMPTS_MAX 16

void queue_init(struct queue *queue)
{
    TAILQ_INIT(&queue->urgent);
    TAILQ_INIT(&queue->ahead);
}

struct run *queue_first(struct queue *queue)
{
    return TAILQ_FIRST(TAILQ_EMPTY(&queue->urgent) ? &queue->ahead : &queue->urgent);
}

static struct runs *list_of(const struct run *run)
{
    return run->is_urgent ? &run->queue->urgent : &run->queue->ahead;
}

void queue_add(struct queue *queue, struct run *run)
{
    run->queue = queue;
    TAILQ_INSERT_TAIL(list_of(run), run, in_list);
}

void queue_remove(struct run *run)
{
    TAILQ_REMOVE(list_of(run), run, in_list);
    run->queue = NULL;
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

/* --- the map ------------------------------------------------------------------------------------------------------ */

static struct server *server_numbered(struct engine *engine, uint32_t number)
{
    while (number < SERVERS_MAX && engine->servers_count <= number) {
        struct server **servers = realloc(engine->servers, (engine->servers_count + 1) * sizeof *servers), *server;

        if (!servers)
            return NULL;
        engine->servers = servers;
        if (!(server = calloc(1, sizeof *server)))
            return NULL;
        server->number = (uint32_t)engine->servers_count;
        queue_init(&server->queue);
        servers[engine->servers_count++] = server;
    }
    return number < SERVERS_MAX ? engine->servers[number] : NULL;
}

/* ``group_at`` has the position of each group's length in ``groups``, or 0. */
bool routes_set_map(struct engine *engine, const uint32_t *targets, size_t pairs, const uint32_t *groups, size_t words)
{
    struct target *table = calloc(pairs + 1, sizeof *table);
    uint32_t *copy = calloc(words + 1, sizeof *copy), *group_at = calloc(GROUPS, sizeof *group_at);
    bool is_good = table && copy && group_at;

    for (size_t i = 0; is_good && i < pairs; i++) {
        const struct target *before = routes_target(engine, targets[2 * i]);

        table[i] = (struct target){targets[2 * i], server_numbered(engine, targets[2 * i + 1]), 0};
        table[i].remote_until_ms = before ? before->remote_until_ms : 0;
        is_good = table[i].server != NULL;
    }
    for (size_t at = 0; is_good && at < words; at += is_good ? 2 + groups[at + 1] : 0)
        if ((is_good = words - at > 2 && groups[at] < GROUPS && groups[at + 1] && groups[at + 1] <= words - at - 2))
            group_at[groups[at]] = (uint32_t)at + 1;
    free(is_good ? engine->targets : table);
    free(is_good ? engine->groups : copy);
    free(is_good ? engine->group_at : group_at);
    if (is_good) {
        engine->targets = table;
        engine->targets_count = pairs;
        engine->groups = memcpy(copy, groups, words * sizeof *copy);
        engine->group_at = group_at;
    }
    return is_good;
}

static int compare_ids(const void *id, const void *target)
{
    uint32_t one = *(const uint32_t *)id, other = ((const struct target *)target)->id;

    return (one > other) - (one < other);
}

struct target *routes_target(struct engine *engine, uint32_t id)
{
    return engine->targets ? bsearch(&id, engine->targets, engine->targets_count, sizeof *engine->targets, compare_ids)
                           : NULL;
}

/* For a small chunk one GET costs less than asking where it lies. */
static bool may_be_local(const struct target *target, const struct range *range, int64_t now_ms)
{
    return range->chunk_bytes > SMALL_CHUNK_BYTES_MAX && now_ms >= target->remote_until_ms;
}

/* In the order of Placement.replicas() in fs/chunks/placement.py, so that Python meets the same damage, and reports it.
 */
static struct target *choose(struct engine *engine, const struct range *range, int64_t now_ms)
{
    uint32_t at = engine->group_at && !engine->is_closed ? engine->group_at[range->chunk >> SEQUENCE_BITS] : 0;
    uint64_t sequence = range->chunk & (((uint64_t)1 << SEQUENCE_BITS) - 1);
    uint64_t first = range->fragment ? range->fragment - 1u : (sequence + engine->salt) * 0x9e3779b97f4a7c15u >> 32;
    size_t count = at ? engine->groups[at] : 0, tries = range->fragment ? first < count : count;

    for (size_t i = 0; i < tries; i++) {
        struct target *target = routes_target(engine, engine->groups[at + 1 + (first + i) % count]);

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
    is_local = run->local != NOT_LOCAL && engine->hanging < WORKERS_MAX / 4 && may_be_local(target, &run->at, now_ms);
    if (!*engine->node_cache.directory || now_ms < engine->node_cache.avoid_until_ms ||
        engine->hanging >= WORKERS_MAX / 4)
        run->is_past_node_cache = true;
    if (!run->is_past_node_cache || (is_local && local_has(engine, run))) {
        queue_add(&engine->disks, run);
    } else if (is_local && run->local == MAY_LOCATE) {
        queue_add(&engine->unlocated, run);
        engine_wake_python(engine);
    } else {
        queue_add(&target->server->queue, run);
        if (!target->server->is_listed)
            TAILQ_INSERT_TAIL(&engine->wanted, target->server, in_wanted);
        target->server->is_listed = true;
    }
}

/* --- servers ------------------------------------------------------------------------------------------------------ */

struct server *server_with_work(struct engine *engine)
{
    for (struct server *server = TAILQ_FIRST(&engine->wanted), *next; server; server = next) {
        next = TAILQ_NEXT(server, in_wanted);
        if (!queue_first(&server->queue)) {
            TAILQ_REMOVE(&engine->wanted, server, in_wanted);
            server->is_listed = false;
        } else if (!LIST_EMPTY(&server->idle)) {
            return server;
        } else if (server->dial == SETTLED && server->links < smaller(SERVER_LINKS_MAX, engine->working_max) &&
                   (!server->links || stream_now_ms() >= server->no_dial_until_ms)) {
            server->dial = WANTS_LINK;
            engine_wake_python(engine);
        }
    }
    return NULL;
}

void server_avoid(struct engine *engine, struct server *server, int64_t ms)
{
    server->avoid_until_ms = stream_now_ms() + ms;
    while (!LIST_EMPTY(&server->idle))
        link_end(engine, LIST_FIRST(&server->idle), 0);
    queue_reroute(engine, &server->queue, 0);
}

/* The last one is used first, so that links which are not needed stay idle, and are closed. */
void link_make_idle(struct link *link)
{
    link->state = IDLE;
    link->used_ms = stream_now_ms();
    LIST_INSERT_HEAD(&link->server->idle, link, in_server);
}

void link_end(struct engine *engine, struct link *link, int failure)
{
    if (link->state == IDLE)
        LIST_REMOVE(link, in_server);
    link->state = DEAD;
    link->failure = failure;
    link->server->links--;
    engine_wake_python(engine);
}
