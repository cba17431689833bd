/*
 * Fetches runs from a chunkserver with GET and GET_MANY (chunkserver/client/messages.py). If links are short, or more
 * would not help, several requests are pipelined on one. Whenever its next bytes have not come yet, a link is
 * *watched*, and has no thread.
 */
#include "engine.h"

#include <errno.h>
#include <sys/epoll.h>

#include "transport/native/msgpack.h"

#define CLOSED_AVOID_MS 1000 /* the server may have restarted */
#define LATE_AVOID_MS 10000 /* by then the map shows whether the server is down */
#define NO_EXACT_MS 60000 /* the server may be upgraded */

/* --- without the lock --------------------------------------------------------------------------------------------- */

static void pack_get(struct packer *to, const struct batch *batch)
{
    const struct range *at = &batch->items[0].run->at;
    bool is_exact = batch->items[0].run->is_exact, needs_hashes = !is_exact && !batch->has_hashes;

    pack_array(to, needs_hashes ? 5 : 11);
    pack_uint(to, batch->target);
    pack_uint(to, at->chunk);
    pack_uint(to, at->offset);
    pack_uint(to, at->length);
    pack_bytes(to, at->permit, at->permit_bytes);
    if (needs_hashes)
        return;
    pack_bool(to, false); /* the fields for object stores and caches */
    pack_uint(to, 0);
    pack_bytes(to, "", 0);
    pack_empty_text(to);
    pack_bool(to, is_exact);
    pack_bytes(to, at->hash, CHUNK_HASH_BYTES);
}

static void pack_get_many(struct packer *to, const struct batch *batch)
{
    size_t permits = 0;

    pack_array(to, 3);
    pack_uint(to, batch->target);
    pack_array(to, (uint32_t)batch->count);
    for (size_t i = 0; i < batch->count; i++) {
        pack_uint(to, batch->items[i].run->at.chunk);
        permits = batch->items[i].run->at.permit_bytes ? batch->count : permits;
    }
    pack_array(to, (uint32_t)permits);
    for (size_t i = 0; i < permits; i++)
        pack_bytes(to, batch->items[i].run->at.permit, batch->items[i].run->at.permit_bytes);
}

/* Returns 0 or an errno. A socket has room for all requests of a pipeline. */
static int send_request(const struct batch *batch, int timeout_ms)
{
    unsigned char bytes[FRAME_HEADER_BYTES + CONTROL_BYTES_MAX];
    struct packer to = {.at = bytes + FRAME_HEADER_BYTES, .left = CONTROL_BYTES_MAX};
    /* The server must not give up first: its error would hide that it is slow. */
    struct frame frame = {.kind = FRAME_REQUEST, .request_id = batch->request_id, .deadline_ms = 2u * timeout_ms};

    frame.method = batch->count > 1 ? METHOD_GET_MANY : METHOD_GET;
    (batch->count > 1 ? pack_get_many : pack_get)(&to, batch);
    frame.control_bytes = (uint32_t)(CONTROL_BYTES_MAX - to.left);
    frame_encode(bytes, &frame);
    return stream_send(batch->link->stream, &(struct iovec){bytes, (size_t)(to.at - bytes)}, 1, timeout_ms);
}

static int send_requests(const struct engine *engine, struct link *link)
{
    int failure = 0;

    /* In the order of their numbers. */
    for (uint64_t id = link->last_sent + 1; id <= link->last_request && !failure; link->last_sent = id++)
        for (struct batch *batch = link->batches; batch < link->batches + PIPELINE_MAX; batch++)
            if (batch->request_id == id)
                failure = send_request(batch, engine->timeout_ms);
    return failure;
}

/* Returns 0 or an errno. After 0 the caller must not touch the link. */
static int watch(struct engine *engine, struct link *link)
{
    const struct reply *reply = &link->reply;
    struct pollfd watched = stream_watch(link->stream);
    struct epoll_event event = {EPOLLONESHOT | (watched.events == POLLIN ? EPOLLIN : EPOLLOUT), {.ptr = link}};
    int failure = 0;

    stream_expect(link->stream, reply->stage == IN_PAYLOAD ? reply->item->sent_bytes - reply->done_bytes : 0);
    mutex_lock(&link->handover);
    if (epoll_ctl(engine->workers.epoll_fd, link->watched_fd < 0 ? EPOLL_CTL_ADD : EPOLL_CTL_MOD, watched.fd, &event))
        failure = errno;
    link->watched_fd = watched.fd;
    link->watched_until_ms = reply->due_ms;
    link->is_watched = !failure;
    mutex_unlock(&link->handover);
    return failure;
}

/* Stops watching the link. Returns whether it was found late meanwhile. */
static bool unwatch(struct link *link)
{
    bool is_late;

    mutex_lock(&link->handover);
    assert(link->is_watched);
    link->is_watched = false;
    is_late = link->is_late;
    mutex_unlock(&link->handover);
    return is_late;
}

/* Bytes that no worker has taken yet are not the server's fault: this process may have been stopped. */
void remote_end_if_late(struct link *link, int timeout_ms)
{
    int64_t overdue_ms;

    mutex_lock(&link->handover);
    overdue_ms = stream_now_ms() - link->watched_until_ms;
    if (link->is_watched && !link->is_late &&
        (link->server->is_cut || (overdue_ms >= 0 && !poll(&(struct pollfd){link->watched_fd, POLLIN, 0}, 1, 0) &&
                                  !stream_is_moving(link->stream, timeout_ms, overdue_ms)))) {
        link->is_late = true;
        stream_interrupt(link->stream);
    }
    mutex_unlock(&link->handover);
}

/* --- with the lock ------------------------------------------------------------------------------------------------ */

static void take(struct engine *engine, struct batch *batch, struct run *run)
{
    queue_remove(run);
    run_retain(engine, run);
    run->fetches++;
    batch->bytes += run_weight(run);
    batch->items[batch->count++] = (struct item){.run = run, .is_in_place = run->sink && !run->is_place_taken};
    run->is_place_taken = true;
}

/* The first run, and the small chunks of the same target that wait close behind it. */
static void take_batch(struct engine *engine, struct batch *batch, struct run *first)
{
    struct run *next = is_whole_and_small(first) ? TAILQ_NEXT(first, in_list) : NULL;
    size_t bytes = first->at.length;

    batch->target = first->target;
    take(engine, batch, first);
    for (size_t seen = 0; next && batch->count < BATCH_RUNS_MAX && seen < 4 * BATCH_RUNS_MAX; seen++) {
        struct run *run = next;

        next = TAILQ_NEXT(run, in_list);
        if (run->target != batch->target || !is_whole_and_small(run))
            continue;
        if ((bytes += run->at.length) > BATCH_BYTES_MAX)
            return;
        take(engine, batch, run);
    }
}

/* Begins a batch with this run on the link. Returns its size in bytes. */
static size_t begin_batch(struct engine *engine, struct link *link, struct run *first)
{
    struct batch *batch = link->batches;
    struct server *server = link->server;

    assert(link->unanswered < PIPELINE_MAX);
    while (batch->link)
        batch++;
    batch->is_pipelined = link->unanswered++;
    batch->link = link;
    batch->request_id = ++link->last_request;
    batch->count = batch->bytes = 0;
    batch->got_blocks = false;
    take_batch(engine, batch, first);
    batch->has_hashes = batch->count == 1 && !first->is_exact && hash_lists_get(engine, &first->at, batch->hashes);
    batch->sent_us = now_in_us();
    pace_begin(server, batch->bytes, batch->sent_us);
    batch->received_before = server->received_bytes;
    batch->owed_bytes = server->owed_bytes;
    TAILQ_INSERT_TAIL(&engine->batches, batch, in_engine);
    if (engine->review == NO_REVIEWS)
        engine_wake_python(engine);
    engine->review = REVIEW_WANTED;
    return batch->bytes;
}

/* Further requests wait behind the first, so a link takes only its share of the queue, and only if no other can. */
static void fill_pipeline(struct engine *engine, struct link *link)
{
    struct server *server = link->server;
    struct run *next = queue_first(&server->queue);
    size_t share_bytes = server_lacks_links(engine, server) ? server->queue.bytes / server->links : 0, bytes = 0;

    do
        bytes += begin_batch(engine, link, next);
    while (link->unanswered < PIPELINE_MAX && bytes < share_bytes && (next = server_next_run(engine, server)));
}

/* Unlocks, and sends what is new. Returns 0 or an errno. */
static int extend_pipeline(struct engine *engine, struct link *link)
{
    for (struct run *next; link->unanswered < PIPELINE_MAX && (next = server_next_in_line(engine, link->server));)
        begin_batch(engine, link, next);
    engine_unlock(engine);
    return send_requests(engine, link);
}

/* Afterwards the item has a buffer only if that is to be returned. */
static void end_item(struct engine *engine, struct item *item, uint32_t target, int failure)
{
    struct run *run = item->run;

    run->fetches--;
    if (run->state != PENDING)
        return; /* a hedge has ended it */
    if (item->is_verified) {
        if (run->queue)
            queue_remove(run);
        engine->counters[COUNTER_FETCHED_BYTES] += run->at.length;
        engine->hedge_bytes = smaller(engine->hedge_bytes + run_weight(run) / HEDGE_SHARE, HEDGE_BYTES_MAX);
        engine->counters[COUNTER_BYTES_READ_IN_PLACE] += item->is_in_place ? run->at.length : 0;
        run->is_in_place = item->is_in_place;
        cache_fill(engine, run, item->is_in_place ? run->place : item->buffer, FETCHED);
        item->buffer = NULL;
    } else if (run->queue || run->fetches) {
        return;
    } else if (failure && failure != EBADMSG && failure != ENOMEM) {
        route(engine, run);
    } else {
        troubles_note(engine, run, target, false);
        cache_fill(engine, run, NULL, FETCHED);
    }
}

/* Unlocks meanwhile if it has buffers to return. */
static void end_batch(struct engine *engine, struct batch *batch, int failure)
{
    struct server *server = batch->link->server;
    struct item *end = batch->items + batch->count;
    bool has_buffers = false;

    TAILQ_REMOVE(&engine->batches, batch, in_engine);
    batch->link->unanswered--;
    batch->link = NULL;
    pace_end(server, batch->bytes, now_in_us());
    server_enlist(engine, server);
    for (struct item *item = batch->items; item < end; item++) {
        end_item(engine, item, batch->target, failure);
        has_buffers |= item->buffer != NULL;
    }
    if (has_buffers) {
        engine_unlock(engine);
        for (struct item *item = batch->items; item < end; item++)
            buffer_return(&engine->buffers, item->buffer, item->run->at.length);
        engine_lock(engine);
    }
    for (struct item *item = batch->items; item < end; item++)
        run_release(engine, item->run);
}

static void count_reply(struct engine *engine, const struct link *link)
{
    const struct batch *batch = link->reply.batch;
    struct target *target = map_target_at(&engine->map, batch->target, &link->server->queue);

    if (target)
        pace_note_wait(target, batch->bytes, link->reply.wait_us, batch->owed_bytes == batch->bytes, now_in_us());
    if (batch->got_blocks && batch->items->run->at.length <= BLOCK_BYTES) /* a longer range may be over its limit */
        link->server->no_exact_until_ms = stream_now_ms() + NO_EXACT_MS;
    engine->counters[COUNTER_NATIVE_GETS]++;
    engine->counters[COUNTER_CHUNKS_FETCHED_TOGETHER] += batch->count > 1 ? batch->count : 0;
    engine->counters[COUNTER_GETS_PIPELINED] += batch->is_pipelined;
}

static void end_pipeline(struct engine *engine, struct link *link, int failure)
{
    if (failure) {
        server_avoid(engine, link->server, failure == ETIMEDOUT ? LATE_AVOID_MS : CLOSED_AVOID_MS);
        for (struct batch *batch = link->batches; batch < link->batches + PIPELINE_MAX; batch++)
            if (batch->link)
                end_batch(engine, batch, failure);
        link_end(engine, link, failure);
    } else {
        link_make_idle(engine, link);
    }
    engine->workers.fetching--;
    engine->workers.busy_links--;
}

/* Has the link watched, or ends it after a failure. Takes the lock. ``outcome``: an errno from reply_receive(). */
static void leave_link(struct engine *engine, struct link *link, int outcome)
{
    int failure = outcome == EAGAIN ? watch(engine, link) : outcome;

    if (failure && link->reply.buffer)
        buffer_return(&engine->buffers, link->reply.buffer, link->reply.item->sent_bytes);
    engine_lock(engine);
    if (failure)
        end_pipeline(engine, link, failure);
}

void remote_request(struct engine *engine, struct server *server)
{
    struct link *link = link_take(engine, server);
    int failure;

    engine->workers.fetching++;
    engine->workers.busy_links++;
    engine->workers.on_links++;
    fill_pipeline(engine, link);
    failure = extend_pipeline(engine, link);
    reply_await(engine, link);
    leave_link(engine, link, failure ? failure : EAGAIN);
    engine->workers.on_links--;
}

void remote_continue(struct engine *engine, struct link *link)
{
    int outcome;

    engine->workers.on_links++;
    engine_unlock(engine);
    outcome = unwatch(link) ? ETIMEDOUT : 0;
    while (!outcome && !(outcome = reply_receive(engine, link))) {
        engine_lock(engine);
        count_reply(engine, link);
        if (link->reply.hash_list)
            hash_lists_add(engine, &link->reply.batch->items->run->at, link->reply.hash_list);
        end_batch(engine, link->reply.batch, 0);
        if (!link->unanswered)
            break;
        reply_await(engine, link);
        outcome = extend_pipeline(engine, link);
    }
    if (outcome == EAGAIN && link->unanswered < PIPELINE_MAX) {
        int failure;

        engine_lock(engine);
        outcome = (failure = extend_pipeline(engine, link)) ? failure : EAGAIN;
    }
    if (outcome)
        leave_link(engine, link, outcome);
    else
        end_pipeline(engine, link, 0);
    engine->workers.on_links--;
}
