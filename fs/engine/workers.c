/* The life of an engine and of its threads, which are started when there is work and never enter the interpreter. */
#include "engine.h"
#include "transport/native/threads.h"

#include <stdlib.h>
#include <sys/eventfd.h>
#include <unistd.h>

#define STACK_BYTES (512u << 10)
#define WRITTEN_SHARE 4 /* of the cache: however much is written, the rest keeps what was fetched */

static pthread_mutex_t process_lock = PTHREAD_MUTEX_INITIALIZER; /* taken before that of an engine */
static LIST_HEAD(, engine) engines;

void engine_lock(struct engine *engine)
{
    pthread_mutex_lock(&engine->lock);
}

void engine_wake_python(struct engine *engine)
{
    if (!engine->has_woken && !engine->is_closed)
        engine->has_woken = !eventfd_write(engine->wake, 1);
}

static bool answer_next(struct engine *engine)
{
    struct request *request = STAILQ_FIRST(&engine->answerable);

    if (!request)
        return false;
    STAILQ_REMOVE_HEAD(&engine->answerable, in_list);
    request_answer(engine, request);
    return true;
}

/* False: there is nothing to do. */
static bool work_once(struct engine *engine, struct worker *me)
{
    struct server *server;
    struct run *local;

    if (answer_next(engine))
        return true;
    if (engine->working > engine->working_max)
        return false;
    server = server_with_work(engine);
    local = queue_first(&engine->disks);
    if (local && (!server || (engine->disks_turn = !engine->disks_turn)))
        (local->is_past_node_cache ? local_fetch : node_cache_fetch)(engine, me);
    else if (server)
        remote_fetch(engine, server);
    return local || server;
}

static void *work(void *argument)
{
    struct worker *me = argument;
    struct engine *engine = me->engine;

    pthread_setname_np(pthread_self(), "shoal-read");
    for (;;) {
        while (sem_wait(&me->wake))
            ; /* EINTR, from a debugger */
        engine_lock(engine);
        engine->is_waking = false;
        while (work_once(engine, me))
            ;
        if (engine->is_closed)
            break;
        engine->working--;
        engine->idle[engine->idle_count++] = me;
        pthread_mutex_unlock(&engine->lock);
    }
    engine_leave(engine);
    return NULL;
}

/* Adds an idle worker, if the process's limits allow it. It blocks all signals, which are for the interpreter. */
static bool add_worker(struct engine *engine)
{
    struct worker *worker = &engine->workers[engine->workers_count];
    pthread_t thread;

    if (engine->workers_count == WORKERS_MAX)
        return false;
    worker->engine = engine;
    sem_init(&worker->wake, 0, 0);
    if (thread_start(&thread, STACK_BYTES, work, worker))
        return false;
    pthread_detach(thread);
    engine->workers_count++;
    engine->users++;
    engine->idle[engine->idle_count++] = worker;
    return true;
}

bool engine_has_worker(struct engine *engine)
{
    return engine->workers_count > engine->hanging || add_worker(engine);
}

/* One is woken at a time, and wakes the next if it leaves work. So what is queued meanwhile joins its batch. */
void engine_unlock(struct engine *engine)
{
    struct worker *worker = NULL;

    if (!engine->is_closed && !engine->is_waking && engine->working < engine->working_max &&
        (server_with_work(engine) || !STAILQ_EMPTY(&engine->answerable) || queue_first(&engine->disks)) &&
        (engine->idle_count || add_worker(engine))) {
        worker = engine->idle[--engine->idle_count];
        engine->working++;
        engine->is_waking = true;
    }
    pthread_mutex_unlock(&engine->lock);
    if (worker)
        sem_post(&worker->wake);
}

/* --- fork --------------------------------------------------------------------------------------------------------- */

static void before_fork(void)
{
    struct engine *engine;

    pthread_mutex_lock(&process_lock);
    LIST_FOREACH (engine, &engines, in_process)
        engine_lock(engine);
}

static void after_fork(void)
{
    struct engine *engine;

    LIST_FOREACH (engine, &engines, in_process)
        pthread_mutex_unlock(&engine->lock);
    pthread_mutex_unlock(&process_lock);
}

/* A child has none of the threads, and must not keep its parent's connections and segments open. It frees nothing,
 * because a worker may have been using it. */
static void in_child(void)
{
    struct engine *engine;
    struct link *link;

    LIST_FOREACH (engine, &engines, in_process) {
        engine->is_closed = true;
        engine->users++;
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

struct engine *engine_new(size_t cache_bytes, size_t spent_bytes_max, unsigned threads, int timeout_ms, int wake)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    struct engine *engine = calloc(1, sizeof *engine);
    size_t buckets = 1024;

    while (buckets < cache_bytes / (4 * PAGE_BYTES))
        buckets *= 2;
    if (!engine || !(engine->index = calloc(buckets, sizeof *engine->index))) {
        free(engine);
        return NULL;
    }
    engine->api = (struct engine_api){engine_read, engine_prefetch, cache_bytes};
    engine->index_mask = buckets - 1;
    engine->users = 1;
    engine->wake = wake;
    engine->timeout_ms = timeout_ms;
    engine->working_max = threads;
    pthread_mutex_init(&engine->lock, NULL);
    pthread_cond_init(&engine->link_returned, NULL);
    for (int shelf = 0; shelf < SHELVES; shelf++)
        TAILQ_INIT(&engine->shelves[shelf].runs);
    cache_keep_neighbours(engine, 0);
    engine->shelves[WRITTEN].bytes_max = cache_bytes / WRITTEN_SHARE;
    engine->shelves[SPENT].bytes_max = spent_bytes_max;
    STAILQ_INIT(&engine->answerable);
    STAILQ_INIT(&engine->finished);
    TAILQ_INIT(&engine->wanted);
    queue_init(&engine->unlocated);
    queue_init(&engine->disks);
    pthread_once(&once, watch_forks);
    pthread_mutex_lock(&process_lock);
    LIST_INSERT_HEAD(&engines, engine, in_process);
    pthread_mutex_unlock(&process_lock);
    return engine;
}

void engine_close(struct engine *engine)
{
    struct link *link;

    if (engine->is_closed)
        return;
    engine->is_closed = true; /* from now on routing a run ends it */
    local_give_up(engine, 0);
    local_recall_segments(engine);
    queue_reroute(engine, &engine->unlocated, 0);
    queue_reroute(engine, &engine->disks, 0);
    for (size_t i = 0; i < engine->servers_count; i++)
        server_avoid(engine, engine->servers[i], 0);
    LIST_FOREACH (link, &engine->links, in_engine) {
        if (link->state == BUSY)
            stream_interrupt(link->stream);
        while (link->state == BUSY)
            pthread_cond_wait(&engine->link_returned, &engine->lock);
        if (link->state == IDLE)
            link_end(engine, link, 0);
    }
    while (answer_next(engine))
        ;
    for (struct request *request; (request = STAILQ_FIRST(&engine->finished));) {
        STAILQ_REMOVE_HEAD(&engine->finished, in_list);
        request_free(engine, request);
    }
    cache_clear(engine);
    while (engine->idle_count)
        sem_post(&engine->idle[--engine->idle_count]->wake);
}

void engine_leave(struct engine *engine)
{
    bool is_last = !--engine->users;

    pthread_mutex_unlock(&engine->lock);
    if (!is_last)
        return;
    pthread_mutex_lock(&process_lock);
    LIST_REMOVE(engine, in_process);
    pthread_mutex_unlock(&process_lock);
    for (size_t i = 0; i < engine->servers_count; i++)
        free(engine->servers[i]);
    for (size_t i = 0; engine->locations && i < LOCATIONS; i++)
        free(engine->locations[i].hashes);
    free(engine->locations);
    free(engine->servers);
    free(engine->targets);
    free(engine->groups);
    free(engine->group_at);
    free(engine->index);
    free(engine);
}
