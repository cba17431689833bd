/* The life of an engine, and the loop of its workers. */
#include "engine.h"

#include <stdlib.h>
#include <unistd.h>

#define WRITTEN_SHARE 4 /* a share of the cache: however much is written, the rest keeps what was fetched */
#define FIRST_US_PER_BYTE 0.02 /* 50 MB/s, until a server was measured */
#define SHRINK_STEP_BYTES (1u << 20) /* at most 256 runs */

/* The handlers of fork(2) get no argument. */
static struct {
    pthread_once_t once;
    struct mutex lock; /* taken before that of an engine */
    LIST_HEAD(, engine) engines;
} process = {.once = PTHREAD_ONCE_INIT, .lock = MUTEX_INITIALIZER};

static bool answer_next(struct engine *engine)
{
    struct request *request = STAILQ_FIRST(&engine->answerable);

    if (!request)
        return false;
    STAILQ_REMOVE_HEAD(&engine->answerable, in_list);
    engine->workers.answering++;
    request_answer(engine, request);
    engine->workers.answering--;
    return true;
}

/* False: there is nothing to do. */
static bool work_once(struct engine *engine, struct worker *me)
{
    struct server *server;
    struct run *local;

    if (workers_can_answer(engine))
        return answer_next(engine);
    if (!workers_can_fetch(engine)) {
        if (!workers_can_keep(engine))
            return false;
        node_cache_keep(engine);
        return true;
    }
    server = server_with_work(engine);
    local = queue_first(&engine->disks);
    if (local && server)
        engine->disks_turn = !engine->disks_turn;
    if (!local || (server && !engine->disks_turn))
        remote_request(engine, server);
    else if (local->is_past_node_cache)
        local_fetch(engine, me);
    else
        node_cache_fetch(engine, me);
    return true;
}

static void *work(void *argument)
{
    struct worker *me = argument;
    struct engine *engine = me->engine;

    pthread_setname_np(pthread_self(), "shoal-read");
    engine_lock(engine);
    while (!engine->is_closed) {
        struct link *link = workers_wait(engine, -1);

        engine->workers.idle_count--;
        if (link)
            remote_continue(engine, link);
        while (work_once(engine, me))
            ;
        engine->workers.idle_count++;
    }
    if (!--engine->workers.idle_count)
        pthread_cond_signal(&engine->none_idle);
    engine_leave(engine);
    return NULL;
}

/* --- the size of the cache ---------------------------------------------------------------------------------------- */

/* Lowers the cache's bound in steps, between which reads go on, and then sets it to ``bytes_max``. */
static void resize(struct engine *engine, size_t kept_bytes, size_t bytes_max)
{
    engine_lock(engine);
    for (size_t bytes; (bytes = cache_used_bytes(engine)) > kept_bytes;) {
        bytes -= smaller(bytes - kept_bytes, SHRINK_STEP_BYTES);
        engine->shelves[FETCHED].bytes_max = bytes;
        cache_shrink(engine, bytes);
        engine_unlock(engine);
        engine_lock(engine);
    }
    engine->shelves[FETCHED].bytes_max = bytes_max;
    engine->given_era++;
    engine_unlock(engine);
}

void engine_keep_neighbours(struct engine *engine, size_t bytes)
{
    size_t bytes_max = bytes > engine->api.cache_bytes ? bytes : engine->api.cache_bytes;

    engine->unit_bytes = bytes ? RUN_BYTES_MAX / 2 : BLOCK_BYTES; /* one huge page */
    resize(engine, bytes_max, bytes_max);
}

void engine_clear(struct engine *engine)
{
    resize(engine, 0, engine->shelves[FETCHED].bytes_max);
    engine_lock(engine);
    hash_lists_shrink(&engine->hash_lists, 0);
    engine_unlock(engine);
    buffers_clear(&engine->buffers, engine->is_closed);
}

/* --- fork --------------------------------------------------------------------------------------------------------- */

static void before_fork(void)
{
    struct engine *engine;

    mutex_lock(&process.lock);
    LIST_FOREACH (engine, &process.engines, in_process) {
        mutex_lock(&engine->lock);
        mutex_lock(&engine->buffers.lock);
    }
}

static void after_fork(void)
{
    struct engine *engine;

    LIST_FOREACH (engine, &process.engines, in_process) {
        mutex_unlock(&engine->buffers.lock);
        mutex_unlock(&engine->lock);
    }
    mutex_unlock(&process.lock);
}

/* A child has none of the threads, and must not keep its parent's connections and segments open. It frees nothing,
 * because a worker may have been using it. */
static void in_child(void)
{
    struct engine *engine;
    struct link *link;

    LIST_FOREACH (engine, &process.engines, in_process) {
        engine->is_closed = true;
        engine->users++;
        workers_close_descriptors(&engine->workers);
        engine->buffers.cache_bytes = 0;
        LIST_FOREACH (link, &engine->links, in_engine)
            close(stream_fd(link->stream));
        LIST_INIT(&engine->links);
        for (struct segment *segment = engine->segments; segment < engine->segments + SEGMENTS_MAX; segment++) {
            if (segment->users)
                close(segment->fd);
            *segment = (struct segment){0};
        }
    }
    after_fork();
}

static void watch_forks(void)
{
    pthread_atfork(before_fork, after_fork, in_child);
}

/* --- beginning and end -------------------------------------------------------------------------------------------- */

struct engine *engine_new(size_t cache_bytes, size_t spent_bytes_max, unsigned threads, unsigned cores, int timeout_ms,
                          int wake)
{
    struct engine *engine = calloc(1, sizeof *engine);
    size_t buckets = 1024;

    while (buckets < cache_bytes / (4 * PAGE_BYTES))
        buckets *= 2;
    if (!engine)
        return NULL;
    engine->index = calloc(buckets, sizeof *engine->index);
    engine->locations = calloc(LOCATIONS, sizeof *engine->locations);
    if (!engine->index || !engine->locations || !workers_open(&engine->workers)) {
        free(engine->index);
        free(engine->locations);
        free(engine);
        return NULL;
    }
    engine->api =
        (struct engine_api){engine_read, engine_prefetch, engine_make_room, readahead_advise, cache_bytes, 0, 0, 0};
    engine->typical_us_per_byte = FIRST_US_PER_BYTE;
    engine->hedge_bytes = HEDGE_BYTES_MAX;
    engine->index_mask = buckets - 1;
    engine->users = 1;
    engine->wake.fd = wake;
    engine->timeout_ms = timeout_ms;
    engine->workers.allowed = threads;
    engine->workers.cores = cores;
    engine->workers.main = work;
    buffers_init(&engine->buffers, &engine->lock, cache_bytes);
    mutex_init(&engine->lock);
    mutex_init(&engine->wake.lock);
    pthread_cond_init(&engine->none_idle, NULL);
    for (int shelf = 0; shelf < SHELVES; shelf++)
        TAILQ_INIT(&engine->shelves[shelf].runs);
    engine->unit_bytes = BLOCK_BYTES;
    engine->shelves[FETCHED].bytes_max = cache_bytes;
    engine->shelves[WRITTEN].bytes_max = cache_bytes / WRITTEN_SHARE;
    engine->shelves[SPENT].bytes_max = spent_bytes_max;
    engine->shelves[SPENT_DIRECTLY].bytes_max = SIZE_MAX;
    STAILQ_INIT(&engine->answerable);
    STAILQ_INIT(&engine->finished);
    TAILQ_INIT(&engine->hash_lists.order);
    TAILQ_INIT(&engine->wanted);
    TAILQ_INIT(&engine->batches);
    STAILQ_INIT(&engine->to_dial);
    queue_init(&engine->unlocated);
    queue_init(&engine->disks);
    queue_init(&engine->node_cache.missed);
    STAILQ_INIT(&engine->node_cache.ready);
    pthread_once(&process.once, watch_forks);
    mutex_lock(&process.lock);
    LIST_INSERT_HEAD(&process.engines, engine, in_process);
    mutex_unlock(&process.lock);
    return engine;
}

/* All workers may hang on disks, so this thread takes events, too. */
static void end_links(struct engine *engine)
{
    struct link *link;

    LIST_FOREACH (link, &engine->links, in_engine) {
        if (link->state == BUSY) {
            engine_unlock(engine);
            stream_interrupt(link->stream);
            engine_lock(engine);
        }
    }
    while (engine->workers.busy_links || engine->workers.is_waking)
        if ((link = workers_wait(engine, 1)))
            remote_continue(engine, link);
    LIST_FOREACH (link, &engine->links, in_engine)
        if (link->state == IDLE)
            link_end(engine, link, 0);
}

void engine_close(struct engine *engine)
{
    if (engine->is_closed)
        return;
    engine_lock(engine);
    engine->is_closed = true; /* from now on routing a run ends it */
    local_give_up(engine, 0);
    local_recall_segments(engine);
    queue_reroute(engine, &engine->unlocated, 0);
    queue_reroute(engine, &engine->disks, 0);
    node_cache_end_misses(engine);
    for (size_t i = 0; i < engine->servers_count; i++)
        server_avoid(engine, engine->servers[i], 0);
    end_links(engine);
    workers_dismiss(engine);
    while (answer_next(engine))
        ;
    node_cache_drop_keeps(engine);
    for (struct request *request; (request = STAILQ_FIRST(&engine->finished));) {
        STAILQ_REMOVE_HEAD(&engine->finished, in_list);
        request_free(engine, request);
    }
    engine_unlock(engine);
    workers_close_descriptors(&engine->workers);
    engine_clear(engine);
    mutex_lock(&engine->wake.lock);
    engine->wake.fd = -1;
    mutex_unlock(&engine->wake.lock);
}

void engine_leave(struct engine *engine)
{
    assert(engine->is_closed && engine->users);
    engine_unlock(engine);
    if (--engine->users)
        return;
    mutex_lock(&process.lock);
    LIST_REMOVE(engine, in_process);
    mutex_unlock(&process.lock);
    for (size_t i = 0; i < engine->servers_count; i++)
        free(engine->servers[i]);
    hash_lists_shrink(&engine->hash_lists, 0);
    free(engine->locations);
    free(engine->servers);
    map_free(&engine->map);
    mutex_destroy(&engine->lock);
    mutex_destroy(&engine->buffers.lock);
    mutex_destroy(&engine->wake.lock);
    pthread_cond_destroy(&engine->none_idle);
    free(engine->index);
    free(engine);
}
