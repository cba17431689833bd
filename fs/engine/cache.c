/*
 * The read engine's cache of chunk data.
 *
 * A *run* is a range of one chunk or fragment that is fetched with one request. A hash table, the *index*, finds the
 * runs that are cached or being fetched; those do not overlap. Chunks never change, so no run is ever stale. The index
 * and each request that uses a run hold a reference to it.
 *
 * A run that has its bytes lies on one of four *shelves*, which are lists in the order of use:
 *
 *   FETCHED         it came from a server, and programs have yet to read it
 *   WRITTEN         this client has written it
 *   SPENT           programs have got as many bytes of it as it has
 *   SPENT_DIRECTLY  likewise, but with O_DIRECT
 *
 * The limit of FETCHED is that of the whole cache. Spent runs are evicted first. On a mount, where the kernel has their
 * bytes, only a few are kept: so a stream goes through the same buffers, and pushes nothing else out. The kernel
 * lacks what was read with O_DIRECT, so that stays while there is room, for the next program that loads the same model.
 * While reads are degraded, no fragment is spent: a later one of its chunk may have to be computed from it.
 */
#include "engine.h"

#include <stdlib.h>

#define EXTRA_MS 30000 /* how long the cache stays larger after the last wide readahead */

/* No run crosses a multiple of RUN_BYTES_MAX, so all runs that could hold an offset are in one bucket. */
static struct bucket *bucket_of(struct engine *engine, const struct range *of, size_t offset)
{
    uint64_t key = (of->chunk ^ of->chunk >> CHUNK_SEQUENCE_BITS) * 1031 + of->fragment * 17 + offset / RUN_BYTES_MAX;

    assert_held(&engine->lock);
    return &engine->index[key * 0x9e3779b97f4a7c15u >> 32 & engine->index_mask];
}

/* Whether the run is of the same chunk and fragment as the range. */
static bool is_of(const struct run *run, const struct range *of)
{
    return run->at.chunk == of->chunk && run->at.fragment == of->fragment;
}

struct run *cache_find(struct engine *engine, const struct range *of, size_t offset)
{
    struct run *run;

    LIST_FOREACH (run, bucket_of(engine, of, offset), in_bucket)
        if (is_of(run, of) && run->at.offset <= offset && offset - run->at.offset < run->at.length)
            break;
    return run;
}

struct run *cache_add(struct engine *engine, const struct range *of, size_t offset, size_t unit)
{
    struct bucket *bucket = bucket_of(engine, of, offset);
    size_t start = offset / unit * unit;
    size_t end = smaller(round_up(of->offset + of->length, unit), of->chunk_bytes);
    struct run *run;

    end = smaller(end, round_up(start + 1, RUN_BYTES_MAX));
    /* Shorten the new run so that it fits between its neighbours. */
    LIST_FOREACH (run, bucket, in_bucket)
        if (is_of(run, of) && run->at.offset > offset)
            end = smaller(end, run->at.offset);
        else if (is_of(run, of) && run->at.offset + run->at.length > start)
            start = (run->at.offset + run->at.length) / BLOCK_BYTES * BLOCK_BYTES;
    if (!(run = malloc(sizeof *run)))
        return NULL;
    *run = (struct run){.at = *of, .users = 1, .is_indexed = true};
    run->unread_bytes = end - (unit > BLOCK_BYTES ? start : offset); /* no stream goes back in its block */
    run->at.offset = (uint32_t)start;
    run->at.length = (uint32_t)(end - start);
    LIST_INSERT_HEAD(bucket, run, in_bucket);
    engine->pending_bytes += run->at.length;
    return run;
}

static void unindex(struct run *run)
{
    LIST_REMOVE(run, in_bucket);
    run->is_indexed = false;
}

struct run *cache_add_exact(struct engine *engine, const struct range *of, size_t offset)
{
    struct run *run = cache_add(engine, of, offset, 1);
    size_t end = run ? run->at.offset + run->at.length : 0;

    if (run && (run->at.offset % BLOCK_BYTES || (end % BLOCK_BYTES && end < of->chunk_bytes))) {
        unindex(run);
        run->is_exact = run->is_past_node_cache = true;
        run->local = NOT_LOCAL;
    }
    return run;
}

struct run *cache_add_in_place(struct engine *engine, const struct range *of, struct sink *sink, char *place)
{
    struct run *run = cache_add(engine, of, of->offset, BLOCK_BYTES);

    if (!run)
        return NULL;
    assert(run->at.offset == of->offset && run->at.length <= of->length);
    unindex(run);
    run->sink = sink_retain(sink);
    run->place = place;
    return run;
}

void run_retain(struct engine *engine, struct run *run)
{
    assert_held(&engine->lock);
    assert(run->users);
    run->users++;
}

void run_release(struct engine *engine, struct run *run)
{
    assert_held(&engine->lock);
    assert(run->users);
    if (--run->users)
        return;
    assert(!run->is_indexed && run->state != PENDING);
    SLIST_INSERT_HEAD(&engine->unused, run, in_unused);
}

static void unshelve(struct engine *engine, struct run *run)
{
    TAILQ_REMOVE(&engine->shelves[run->shelf].runs, run, in_list);
    engine->shelves[run->shelf].bytes -= buffer_capacity(run->at.length);
}

/* Takes the run out of the index. Requests that still use it keep it alive. */
static void evict(struct engine *engine, struct run *run)
{
    assert(run && run->is_indexed);
    if (run->state == READY)
        unshelve(engine, run);
    unindex(run);
    run_release(engine, run);
}

static struct run *oldest(struct engine *engine, enum shelf shelf)
{
    return TAILQ_FIRST(&engine->shelves[shelf].runs);
}

size_t cache_used_bytes(const struct engine *engine)
{
    size_t bytes = 0;

    assert_held(&engine->lock);
    for (int shelf = 0; shelf < SHELVES; shelf++)
        bytes += engine->shelves[shelf].bytes;
    return bytes;
}

/* Returns the oldest spent run, or else the run that was unused for longest. */
static struct run *next_victim(struct engine *engine)
{
    struct run *spent = oldest(engine, oldest(engine, SPENT) ? SPENT : SPENT_DIRECTLY);
    struct run *fetched = oldest(engine, FETCHED);
    struct run *written = oldest(engine, WRITTEN);

    if (spent)
        return spent;
    return !written || (fetched && fetched->used_at < written->used_at) ? fetched : written;
}

void cache_shrink(struct engine *engine, size_t bytes_max)
{
    while (cache_used_bytes(engine) > bytes_max)
        evict(engine, next_victim(engine));
}

void cache_widen(struct engine *engine, size_t bytes)
{
    assert_held(&engine->lock);
    if (!bytes)
        return;
    engine->extra_bytes = larger(engine->extra_bytes, bytes - smaller(bytes, engine->api.cache_bytes));
    engine->extra_until_ms = stream_now_ms() + EXTRA_MS;
}

void cache_widen_for(struct engine *engine, const struct range *ahead)
{
    cache_widen(engine, 2 * engine_wide_bytes(&engine->api, ahead));
}

void cache_limit_extra(struct engine *engine, size_t bytes_max)
{
    const size_t step_bytes = (size_t)128 << 20; /* reads wait while memory is given back */

    engine->api.extra_bytes_max = bytes_max;
    engine->extra_bytes = smaller(engine->extra_bytes, bytes_max);
    if (stream_now_ms() >= engine->extra_until_ms) {
        engine->extra_bytes -= smaller(engine->extra_bytes, step_bytes);
        if (!engine->extra_bytes)
            engine->extra_until_ms = 0;
    }
    cache_shrink(engine, engine->shelves[FETCHED].bytes_max + engine->extra_bytes);
}

/* Puts the run on a shelf as its newest, and evicts what exceeds the limits. That may be the run itself. */
static void shelve(struct engine *engine, struct run *run, enum shelf shelf)
{
    run->shelf = shelf;
    run->used_at = ++engine->uses;
    TAILQ_INSERT_TAIL(&engine->shelves[shelf].runs, run, in_list);
    engine->shelves[shelf].bytes += buffer_capacity(run->at.length);
    while (shelf != FETCHED && engine->shelves[shelf].bytes > engine->shelves[shelf].bytes_max)
        evict(engine, oldest(engine, shelf));
    cache_shrink(engine, engine->shelves[FETCHED].bytes_max + engine->extra_bytes);
}

/* One run of a request is ready or has failed. After the last, hands the request to a native thread or to Python. */
static void request_part_ended(struct engine *engine, struct request *request)
{
    assert(request->pending);
    if (--request->pending)
        return;
    if (request->answer || request->sink) {
        STAILQ_INSERT_TAIL(&engine->answerable, request, in_list);
    } else if (request->purpose == FOR_NODE_CACHE) {
        STAILQ_INSERT_TAIL(&engine->node_cache.ready, request, in_list);
        engine->node_cache.ready_bytes += ((struct keep *)request->context)->file_bytes;
    } else {
        STAILQ_INSERT_TAIL(&engine->finished, request, in_list);
        engine_wake_python(engine);
    }
}

void cache_fill(struct engine *engine, struct run *run, char *data, enum shelf shelf)
{
    struct part *part;

    assert_held(&engine->lock);
    assert(run->state == PENDING && !run->queue);
    engine->pending_bytes -= run->at.length;
    run->data = data;
    run->state = data ? READY : FAILED;
    SLIST_FOREACH (part, &run->waiters, in_run)
        request_part_ended(engine, part->request);
    if (!run->is_indexed)
        run_release(engine, run);
    else if (data)
        shelve(engine, run, shelf);
    else
        evict(engine, run);
}

void cache_use(struct engine *engine, struct run *run, size_t read_bytes)
{
    enum shelf spent = run->is_read_directly ? SPENT_DIRECTLY : SPENT;

    assert_held(&engine->lock);
    if (run->state != READY || !run->is_indexed)
        return;
    if (read_bytes && run->at.fragment && stream_now_ms() < engine->degraded_until_ms)
        return;
    unshelve(engine, run);
    if ((run->shelf == SPENT || run->shelf == SPENT_DIRECTLY) && !read_bytes) { /* it is about to be read again */
        run->shelf = FETCHED;
        run->unread_bytes = run->at.length;
    }
    run->unread_bytes -= smaller(run->unread_bytes, read_bytes);
    shelve(engine, run, run->unread_bytes ? run->shelf : spent);
}
