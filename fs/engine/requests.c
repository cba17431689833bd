/* Turns ranges into runs, and answers when all have ended. A block that is being fetched is never requested again. */
#include "engine.h"

#include <stdlib.h>
#include <string.h>

#define ANSWERED_AT_ONCE_BYTES (64u << 10) /* a worker copies more than this, so that the caller can go on */
#define JOINED_BYTES_MAX FUSE_IO_BYTES_MAX /* a READ waits for no more than a long one would */

bool range_is_valid(const struct range *range)
{
    return range->chunk && range->chunk_bytes <= CHUNK_BYTES_MAX && range->offset < range->chunk_bytes &&
           range->length && range->length <= range->chunk_bytes - range->offset &&
           range->permit_bytes <= sizeof range->permit;
}

static void make_urgent(struct engine *engine, struct run *run)
{
    struct queue *queue = run->is_urgent ? NULL : run->queue;
    struct target *target = queue ? map_target_at(&engine->map, run->target, queue) : NULL;

    if (queue)
        queue_remove(run);
    run->is_urgent = true;
    if (queue)
        queue_add(queue, run);
    if (target)
        server_enlist(engine, target->server);
}

/* Only whole blocks can be verified, so a part of one at either end of the range goes through the cache. */
static struct run *add_run_in_place(struct engine *engine, struct sink *sink, const struct range *range, size_t at)
{
    size_t end = range->offset + range->length;
    size_t whole_end = end == range->chunk_bytes ? end : end / BLOCK_BYTES * BLOCK_BYTES;
    bool is_whole = !(at % BLOCK_BYTES) && at < whole_end;
    struct range next = *range;

    next.offset = (uint32_t)at;
    next.length = is_whole ? (uint32_t)(whole_end - at) : 1;
    return is_whole ? cache_add_in_place(engine, &next, sink, sink->memory + (at - range->offset))
                    : cache_add(engine, &next, at, BLOCK_BYTES);
}

static void prefetch(struct engine *engine, const struct range *range)
{
    size_t at = range->offset, end = at + range->length;

    cache_widen_for(engine, range);
    while (at < end && engine->pending_bytes < engine->api.cache_bytes / 2 + engine->extra_bytes) {
        struct run *found = cache_find(engine, range, at);
        struct run *run = found ? found : cache_add(engine, range, at, BLOCK_BYTES);

        if (!run)
            return;
        at = run->at.offset + run->at.length;
        if (found)
            cache_use(engine, run, 0);
        else
            route(engine, run);
    }
}

static void prefetch_gaps(struct engine *engine, const struct range *range)
{
    size_t end = range->offset + range->length;
    struct range gap = *range;

    for (size_t at = gap.offset, next; at < end; at = next) {
        bool is_given = given_has(engine, range, at);

        next = smaller(round_up(at + 1, BLOCK_BYTES), end);
        gap.length = (uint32_t)((is_given ? at : next) - gap.offset);
        if (is_given || next == end) {
            prefetch(engine, &gap);
            gap.offset = (uint32_t)next;
        }
    }
}

/* Fetches the part of the chunk around ``at`` that misses are counted for. */
static void prefetch_rest(struct engine *engine, const struct range *of, size_t at)
{
    size_t end = smaller(round_up(at + 1, RUN_BYTES_MAX), of->chunk_bytes);
    struct range step = *of;

    for (step.offset = at / RUN_BYTES_MAX * RUN_BYTES_MAX; step.offset < end; step.offset += step.length) {
        step.length = (uint32_t)smaller(READAHEAD_STEP_BYTES, end - step.offset);
        prefetch_gaps(engine, &step);
    }
}

static bool bypasses_cache(const struct engine *engine, const struct request *request)
{
    /* The node's cache is written from the engine's buffers, because the program may change its own at once. */
    return request->sink && request->sink->bypasses_cache && !node_cache_takes(&engine->node_cache);
}

static bool is_awaited(const struct request *request)
{
    return request->purpose != AHEAD && request->purpose != FOR_NODE_CACHE;
}

/* The run with this byte, after a miss has been counted (misses.c); NULL if there is none. */
static struct run *find_run(struct engine *engine, const struct request *request, const struct range *range, size_t at)
{
    struct run *run = cache_find(engine, range, at);

    if (run || !is_awaited(request) || range->length == range->chunk_bytes || bypasses_cache(engine, request) ||
        !misses_pay(engine, range, at, routes_request_bytes(engine, range)))
        return run;
    prefetch_rest(engine, range, at);
    return cache_find(engine, range, at);
}

/* The kernel caches what it gets, and a program has a buffer, so their random reads fetch only their own bytes. One
 * that goes on where the last miss has ended, as the page faults in a record do, gets whole blocks. */
static struct run *add_run(struct engine *engine, const struct request *request, const struct range *range, size_t at)
{
    enum purpose purpose = request->purpose;
    size_t unit = engine->unit_bytes;
    struct run *run;

    if (bypasses_cache(engine, request))
        return add_run_in_place(engine, request->sink, range, at);
    if ((purpose != FOR_KERNEL && purpose != FOR_DIRECT_READ && purpose != FOR_PROGRAM) ||
        range->length == range->chunk_bytes)
        return cache_add(engine, range, at, unit);
    if (unit == BLOCK_BYTES && !misses_ended_at(engine, range, at) && routes_allow_exact(engine, range))
        run = cache_add_exact(engine, range, at);
    else
        run = cache_add(engine, range, at, unit);
    if (run)
        misses_note_end(engine, &run->at);
    return run;
}

static void add_parts(struct engine *engine, struct request *request, const struct range *range, uint32_t which)
{
    for (uint32_t at = range->offset, end = at + range->length; at < end;) {
        struct run *found = find_run(engine, request, range, at);
        struct run *run = found ? found : add_run(engine, request, range, at);
        struct part *part = &request->parts[request->count];

        /* A run that ends inside a block is of a shorter chunk than the range says. */
        if (!run || (at != range->offset && at % BLOCK_BYTES)) {
            if (run && !found)
                cache_fill(engine, run, NULL, FETCHED);
            return;
        }
        *part = (struct part){.run = run, .request = request, .range = which, .offset = at - run->at.offset};
        part->length = (uint32_t)smaller(end - at, run->at.length - part->offset);
        at += part->length;
        request->count++;
        run_retain(engine, run);
        run->is_read_directly |= request->purpose == FOR_DIRECT_READ;
        if (run->state == PENDING) {
            SLIST_INSERT_HEAD(&run->waiters, part, in_run);
            request->pending++;
            if (is_awaited(request))
                make_urgent(engine, run);
        }
        if (!found) {
            run->is_past_node_cache |= request->purpose == FOR_NODE_CACHE;
            route(engine, run);
        }
    }
}

struct request *request_begin(struct engine *engine, const struct range *ranges, size_t count, enum purpose purpose,
                              struct sink *sink)
{
    size_t parts_max = 0;
    struct request *request;

    for (size_t i = 0; i < count; i++)
        parts_max += ranges[i].length / BLOCK_BYTES + 2;
    if (!(request = malloc(sizeof *request + parts_max * sizeof *request->parts)))
        return NULL;
    *request = (struct request){.ranges = count, .purpose = purpose, .sink = sink_retain(sink)};
    request->pending = 1; /* so that it does not end while parts are added */
    for (size_t i = 0; i < count; i++) {
        request->bytes += ranges[i].length;
        if (!range_is_valid(&ranges[i]))
            continue;
        if (purpose == AHEAD)
            cache_widen_for(engine, &ranges[i]);
        add_parts(engine, request, &ranges[i], (uint32_t)i);
        if (purpose == FOR_KERNEL || purpose == FOR_DIRECT_READ)
            given_note(engine, &ranges[i], purpose == FOR_DIRECT_READ);
    }
    request->pending--;
    return request;
}

void request_free(struct engine *engine, struct request *request)
{
    assert(!request->pending);
    for (size_t i = 0; i < request->count; i++)
        run_release(engine, request->parts[i].run);
    free(request);
}

static void answer_caller(struct engine *engine, struct request *request)
{
    struct iovec found[ENGINE_PARTS_MAX];
    size_t count = 0, bytes = 0;

    for (; count < request->count && count < ENGINE_PARTS_MAX && request->parts[count].run->state == READY; count++) {
        const struct part *part = &request->parts[count];

        found[count] = (struct iovec){part->run->data + part->offset, part->length};
        bytes += part->length;
    }
    if (bytes != request->bytes)
        count = 0;
    engine_unlock(engine);
    request->answer(request->context, found, count);
    engine_lock(engine);
    for (size_t i = 0; i < count; i++)
        cache_use(engine, request->parts[i].run, found[i].iov_len);
    request_free(engine, request);
}

/* Without the lock. It also ends the sink, because a fetch that has lost against its hedge may still be under way. */
static void copy_to_sink(const struct request *request)
{
    struct sink *sink = request->sink;
    size_t bytes = 0;

    if (!sink_enter(sink))
        return;
    for (size_t i = 0; i < request->count && request->parts[i].run->state == READY; i++) {
        const struct part *part = &request->parts[i];

        if (!part->run->is_in_place)
            memcpy(sink->memory + bytes, part->run->data + part->offset, part->length);
        bytes += part->length;
    }
    sink->state = bytes == request->bytes ? FILLED : UNFILLED;
    sink_leave(sink);
}

static void answer_into_sink(struct engine *engine, struct request *request)
{
    engine_unlock(engine);
    copy_to_sink(request);
    sink_release(request->sink);
    engine_lock(engine);
    for (size_t i = 0; i < request->count; i++) {
        cache_use(engine, request->parts[i].run, request->parts[i].length);
        run_release(engine, request->parts[i].run);
    }
    *request = (struct request){.context = request->context};
    if (engine->is_closed) {
        request_free(engine, request);
    } else {
        STAILQ_INSERT_TAIL(&engine->finished, request, in_list);
        engine_wake_python(engine);
    }
}

void request_answer(struct engine *engine, struct request *request)
{
    (request->sink ? answer_into_sink : answer_caller)(engine, request);
}

bool engine_fill(struct engine *engine, const struct range *range, struct sink *sink, void *context)
{
    struct request *request = NULL;
    bool is_taken;

    engine_lock(engine);
    is_taken = routes_reach(engine, range) && engine_has_worker(engine) &&
               (request = request_begin(engine, range, 1, FOR_PYTHON, sink));
    if (is_taken) {
        request->context = context;
        if (!request->pending)
            STAILQ_INSERT_TAIL(&engine->answerable, request, in_list);
    }
    engine_unlock(engine);
    return is_taken;
}

/* For a small read or file, waking a worker takes longer than sending the request. */
static void request_now(struct engine *engine)
{
    struct server *server = workers_can_fetch(engine) ? server_with_work(engine) : NULL;

    if (server)
        remote_request(engine, server);
}

/* A READ that begins a stream shares one request with its readahead, so that a small file takes only one. */
static void join(struct engine *engine, const struct range *last, const struct range *ahead)
{
    size_t end = last->offset + last->length;
    struct range both = *last;

    if (ahead->chunk != last->chunk || ahead->fragment != last->fragment || ahead->offset != end)
        return;
    both.length = (uint32_t)smaller((size_t)last->length + ahead->length, JOINED_BYTES_MAX);
    if (both.length > last->length && range_is_valid(&both) && !cache_find(engine, last, end - 1))
        prefetch(engine, &both);
}

/* It declines also cached bytes of chunks that Python fetches: Python's readahead has to see all reads of those. */
bool engine_read_for(struct engine *engine, enum purpose purpose, const struct range *ranges, size_t count,
                     const struct range *ahead, engine_answer answer, void *context)
{
    struct request *request = NULL;
    bool is_taken = true;

    engine_lock(engine);
    for (size_t i = 0; is_taken && i < count; i++)
        is_taken = routes_reach(engine, &ranges[i]);
    if (is_taken && count && ahead)
        join(engine, &ranges[count - 1], ahead);
    is_taken = is_taken && engine_has_worker(engine) && (request = request_begin(engine, ranges, count, purpose, NULL));
    if (is_taken) {
        request->answer = answer;
        request->context = context;
        if (!request->pending && (purpose == FOR_PROGRAM || request->bytes <= ANSWERED_AT_ONCE_BYTES))
            request_answer(engine, request);
        else if (!request->pending)
            STAILQ_INSERT_TAIL(&engine->answerable, request, in_list);
        else if (request->bytes <= GET_MANY_CHUNK_BYTES_MAX)
            request_now(engine);
    }
    engine_unlock(engine);
    return is_taken;
}

bool engine_read(struct engine_api *api, const struct range *ranges, size_t count, const struct range *ahead,
                 bool is_direct, engine_answer answer, void *context)
{
    enum purpose purpose = is_direct ? FOR_DIRECT_READ : FOR_KERNEL;

    return engine_read_for((struct engine *)api, purpose, ranges, count, ahead, answer, context);
}

void engine_make_room(struct engine_api *api, size_t bytes)
{
    struct engine *engine = (struct engine *)api;

    engine_lock(engine);
    cache_widen(engine, smaller(bytes, api->cache_bytes + api->extra_bytes_max));
    engine_unlock(engine);
}

void engine_prefetch(struct engine_api *api, const struct range *ranges, size_t count)
{
    struct engine *engine = (struct engine *)api;

    engine_lock(engine);
    for (size_t i = 0; i < count; i++)
        if (range_is_valid(&ranges[i]))
            prefetch_gaps(engine, &ranges[i]);
    engine_unlock(engine);
}
