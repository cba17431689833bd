/*
 * The engine's lock and its threads, which are started when there is work and never enter the interpreter. None waits
 * for one server: the idle ones wait together, for all links and for other work.
 *
 * Code under the lock only records what needs a system call: waking or starting a worker, waking Python, freeing runs.
 * engine_unlock() does it afterwards.
 */
#include "engine.h"

#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#define STACK_BYTES (512u << 10)
#define ANSWERING_MIN 16 /* an answer may wait for the kernel to find pages */

void engine_lock(struct engine *engine)
{
    mutex_lock(&engine->lock);
}

bool workers_can_answer(const struct engine *engine)
{
    size_t wanted = smaller(larger(engine->workers.cores, ANSWERING_MIN), ANSWERING_MAX);

    return !STAILQ_EMPTY(&engine->answerable) && engine->workers.answering < smaller(wanted, engine->workers.allowed);
}

/* Work on a link needs only a processor. Twice as many workers let short replies pass long ones. */
static bool has_room_on_links(const struct workers *workers)
{
    return workers->on_links < 2 * workers->cores;
}

bool workers_can_fetch(struct engine *engine)
{
    return engine->workers.fetching < fetching_max(engine) &&
           (queue_first(&engine->disks) || (server_with_work(engine) && has_room_on_links(&engine->workers)));
}

bool workers_have_other(const struct workers *workers)
{
    return workers->count + workers->is_starting > workers->hanging + workers->keeping + 1;
}

bool workers_can_keep(const struct engine *engine)
{
    const struct node_cache *cache = &engine->node_cache;
    const struct request *next = STAILQ_FIRST(&cache->ready);

    return next && !engine->is_closed && engine->workers.keeping < KEEPING_MAX &&
           (!engine->workers.is_starting || workers_have_other(&engine->workers)) &&
           (!cache->expects_room || ((struct keep *)next->context)->file_bytes <= cache->room_bytes);
}

/* A busy worker writes to the node's cache when it has answered and fetched, which saves waking another. */
static bool needs_keeper(const struct engine *engine)
{
    const struct workers *workers = &engine->workers;

    return workers_can_keep(engine) && workers->idle_count + workers->hanging + workers->keeping >= workers->count;
}

/* One is woken at a time, and wakes the next if it leaves work. So what is queued meanwhile joins its batch. */
static bool needs_worker(struct engine *engine)
{
    return !engine->is_closed && !engine->workers.is_waking &&
           (workers_can_fetch(engine) || workers_can_answer(engine) || needs_keeper(engine));
}

bool workers_open(struct workers *workers)
{
    workers->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    workers->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    /* Each write wakes one worker, and none has to read. */
    if (workers->epoll_fd >= 0 && workers->wake_fd >= 0 &&
        !epoll_ctl(workers->epoll_fd, EPOLL_CTL_ADD, workers->wake_fd, &(struct epoll_event){EPOLLIN | EPOLLET, {0}}))
        return true;
    workers_close_descriptors(workers);
    return false;
}

void workers_close_descriptors(struct workers *workers)
{
    if (workers->epoll_fd >= 0)
        close(workers->epoll_fd);
    if (workers->wake_fd >= 0)
        close(workers->wake_fd);
    workers->epoll_fd = workers->wake_fd = -1;
}

struct link *workers_wait(struct engine *engine, int timeout_ms)
{
    struct epoll_event event = {0};
    int ready;

    engine_unlock(engine);
    ready = epoll_wait(engine->workers.epoll_fd, &event, 1, timeout_ms);
    engine_lock(engine);
    if (ready > 0 && !event.data.ptr)
        engine->workers.is_waking = false;
    return ready > 0 ? event.data.ptr : NULL;
}

void workers_dismiss(struct engine *engine)
{
    struct workers *workers = &engine->workers;

    assert(engine->is_closed && !workers->is_waking && !workers->busy_links);
    engine_unlock(engine);
    /* Level-triggered, it wakes them all. */
    epoll_ctl(workers->epoll_fd, EPOLL_CTL_MOD, workers->wake_fd, &(struct epoll_event){EPOLLIN, {0}});
    eventfd_write(workers->wake_fd, 1);
    engine_lock(engine);
    while (workers->idle_count)
        mutex_wait(&engine->lock, &engine->none_idle);
}

void workers_reserve(struct engine *engine)
{
    struct workers *workers = &engine->workers;
    struct worker *worker = workers->all + workers->count;
    pthread_t thread;
    int error;

    assert_held(&engine->lock);
    if (workers->idle_count || workers->is_starting || workers->count == WORKERS_MAX || engine->is_closed)
        return;
    workers->is_starting = true;
    workers->idle_count++; /* it may get an event before this thread has the lock again */
    engine->users++;
    mutex_unlock(&engine->lock);
    worker->engine = engine;
    error = thread_start(&thread, STACK_BYTES, workers->main, worker);
    if (!error)
        pthread_detach(thread);
    mutex_lock(&engine->lock);
    workers->is_starting = false;
    if (!error) {
        workers->count++;
        return;
    }
    workers->idle_count--;
    engine->users--;
    pthread_cond_signal(&engine->none_idle);
}

/* Whether an idle worker has to be woken. */
static bool provide_worker(struct engine *engine)
{
    struct workers *workers = &engine->workers;
    bool has_watched = workers->busy_links > workers->on_links && has_room_on_links(workers);

    if (!workers->idle_count && (has_watched || needs_worker(engine)))
        workers_reserve(engine);
    if (!workers->idle_count || !needs_worker(engine))
        return false;
    workers->is_waking = true;
    return true;
}

static void signal_python(struct engine *engine)
{
    mutex_lock(&engine->wake.lock);
    if (engine->wake.fd >= 0)
        eventfd_write(engine->wake.fd, 1);
    mutex_unlock(&engine->wake.lock);
}

void engine_unlock(struct engine *engine)
{
    bool wakes = provide_worker(engine);
    struct run *unused = SLIST_FIRST(&engine->unused);
    bool signals = engine->python == SIGNAL_DUE && !engine->is_closed;

    SLIST_INIT(&engine->unused);
    if (signals)
        engine->python = SIGNALLED;
    mutex_unlock(&engine->lock);
    if (wakes)
        eventfd_write(engine->workers.wake_fd, 1);
    if (signals)
        signal_python(engine);
    for (struct run *next; unused; unused = next) {
        next = SLIST_NEXT(unused, in_unused);
        if (!unused->is_in_place)
            buffer_return(&engine->buffers, unused->data, unused->at.length);
        sink_release(unused->sink);
        free(unused);
    }
}

void worker_enter_disk(struct worker *worker, struct run *run)
{
    assert(!worker->on_disk);
    worker->on_disk = run;
    worker->since_ms = stream_now_ms();
    worker->engine->workers.fetching++;
    engine_unlock(worker->engine);
}

void worker_abandon(struct worker *worker)
{
    struct engine *engine = worker->engine;

    assert_held(&engine->lock);
    assert(worker->on_disk && engine->workers.fetching);
    worker->on_disk = NULL;
    engine->workers.fetching--;
    engine->workers.hanging++;
}

bool worker_leave_disk(struct worker *worker, char *buffer, size_t size)
{
    struct engine *engine = worker->engine;

    engine_lock(engine);
    if (worker->on_disk) {
        worker->on_disk = NULL;
        engine->workers.fetching--;
        return true;
    }
    assert(engine->workers.hanging);
    engine->workers.hanging--;
    engine_unlock(engine);
    buffer_return(&engine->buffers, buffer, size);
    engine_lock(engine);
    return false;
}
