/*
 * The engine's lock and its threads, which are started when there is work and never enter the interpreter.
 *
 * Code under the lock only records what needs a system call: waking or starting a worker, waking Python, freeing runs.
 * engine_unlock() does it afterwards.
 */
#include "engine.h"

#include <stdlib.h>
#include <sys/eventfd.h>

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

bool workers_can_fetch(struct engine *engine)
{
    return engine->workers.fetching < fetching_max(engine) && (server_with_work(engine) || queue_first(&engine->disks));
}

/* One is woken at a time, and wakes the next if it leaves work. So what is queued meanwhile joins its batch. */
static bool needs_worker(struct engine *engine)
{
    return !engine->is_closed && !engine->workers.is_waking &&
           (workers_can_fetch(engine) || workers_can_answer(engine));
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
    mutex_unlock(&engine->lock);
    worker->engine = engine;
    sem_init(&worker->wake, 0, 0);
    error = thread_start(&thread, STACK_BYTES, workers->main, worker);
    if (!error)
        pthread_detach(thread);
    mutex_lock(&engine->lock);
    workers->is_starting = false;
    if (error)
        return;
    engine->users++;
    workers->count++;
    workers->idle[workers->idle_count++] = worker;
}

/* NULL: none. The workers of a closed engine wake each other, and end. */
static struct worker *worker_to_wake(struct engine *engine)
{
    struct workers *workers = &engine->workers;

    if (!workers->idle_count && needs_worker(engine))
        workers_reserve(engine);
    if (!workers->idle_count || !(engine->is_closed || needs_worker(engine)))
        return NULL;
    workers->is_waking = true;
    return workers->idle[--workers->idle_count];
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
    struct worker *worker = worker_to_wake(engine);
    struct run *unused = SLIST_FIRST(&engine->unused);
    bool signals = engine->python == SIGNAL_DUE && !engine->is_closed;

    SLIST_INIT(&engine->unused);
    if (signals)
        engine->python = SIGNALLED;
    mutex_unlock(&engine->lock);
    if (worker)
        sem_post(&worker->wake);
    if (signals)
        signal_python(engine);
    for (struct run *next; unused; unused = next) {
        next = SLIST_NEXT(unused, in_unused);
        buffer_return(&engine->buffers, unused->data, unused->at.length);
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
