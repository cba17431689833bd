/*
 * Fetches runs from a chunkserver with GET and GET_MANY (chunkserver/client/messages.py). If links or threads are
 * short, several requests are pipelined on a link. Nothing of a reply is trusted: sizes come from the metadata, and
 * bytes count only if they have its hash. For a part of a block the server compares, and the part has a hash of its
 * own.
 */
#include "engine.h"

#include <errno.h>
#include <string.h>

#include "transport/native/frame.h"
#include "transport/native/msgpack.h"

#define CONTROL_BYTES_MAX (2 * HASHES_BYTES_MAX)
#define PIPELINE_MAX 4
#define CLOSED_AVOID_MS 1000 /* it may have restarted */
#define LATE_AVOID_MS 10000 /* by then the map shows whether it is down */
#define NO_EXACT_MS 60000 /* it may be upgraded */

/* The requests that one worker has on a link. Their replies may come in any order. */
struct pipeline {
    struct engine *engine;
    struct link *link;
    size_t count;
    struct batch batches[PIPELINE_MAX]; /* ``link`` NULL: it has ended */
    int64_t wait_us; /* for the beginning of the last reply */
};

/* --- without the lock; these return 0 or an errno ----------------------------------------------------------------- */

static void pack_get(struct packer *to, const struct batch *batch)
{
    const struct range *at = &batch->items[0].run->at;
    bool is_exact = batch->items[0].run->is_exact;

    pack_array(to, is_exact ? 10 : 5);
    pack_uint(to, batch->target);
    pack_uint(to, at->chunk);
    pack_uint(to, at->offset);
    pack_uint(to, at->length);
    pack_bytes(to, at->permit, at->permit_bytes);
    if (!is_exact)
        return;
    pack_bool(to, false); /* the fields for object stores and caches */
    pack_uint(to, 0);
    pack_bytes(to, "", 0);
    pack_empty_text(to);
    pack_bool(to, true);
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

/* A server is late if it makes no progress for so long. One that is merely slow is measured, and gets less to do. */
static int receive(const struct pipeline *line, void *buffer, size_t size)
{
    return stream_receive(line->link->stream, buffer, size, stream_now_ms() + line->engine->timeout_ms);
}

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
    return stream_send(batch->link->stream, &(struct iovec){bytes, (size_t)(to.at - bytes)}, 1,
                       stream_now_ms() + timeout_ms);
}

static bool are_hashes_of(const struct range *at, const unsigned char *hashes, size_t hashes_bytes)
{
    return hashes_bytes == checksum_hashes_bytes(at->chunk_bytes) &&
           checksum_hashes_fit(hashes, hashes_bytes, at->hash);
}

/* ``hashes``: those of the bytes that come; NULL: they are wrong in any case. */
static int receive_verified(const struct pipeline *line, struct item *item, size_t length, const unsigned char *hashes)
{
    bool fits = hashes != NULL;

    if (!(item->buffer = buffer_take(&line->engine->buffers, length)))
        return ENOMEM;
    for (size_t done = 0; done < length; done += VERIFIED_BYTES) {
        size_t size = smaller(length - done, VERIFIED_BYTES);
        int failure = receive(line, item->buffer + done, size);

        if (failure)
            return failure;
        line->link->server->received_bytes += round_up(size, PAGE_BYTES);
        fits = fits && checksum_blocks_fit(item->buffer + done, size, hashes + checksum_hashes_bytes(done));
    }
    item->is_verified = fits;
    return 0;
}

static int receive_blocks(const struct pipeline *line, struct item *item, const unsigned char *hashes,
                          size_t hashes_bytes)
{
    const struct range *at = &item->run->at;
    bool fits = are_hashes_of(at, hashes, hashes_bytes);

    return receive_verified(line, item, at->length, fits ? hashes + checksum_hashes_bytes(at->offset) : NULL);
}

/* An exact range from a server that sends the block around it. ``hashes``: of the chunk, or NULL. */
static int receive_around(const struct pipeline *line, struct item *item, size_t payload_bytes,
                          const unsigned char *hashes)
{
    const struct range *at = &item->run->at;
    size_t start = at->offset / BLOCK_BYTES * BLOCK_BYTES, length = smaller(BLOCK_BYTES, at->chunk_bytes - start);
    struct item block = {0};
    int failure;

    if (payload_bytes != length)
        return EBADMSG;
    failure = receive_verified(line, &block, length, hashes ? hashes + checksum_hashes_bytes(start) : NULL);
    if (block.is_verified && (item->buffer = buffer_take(&line->engine->buffers, at->length))) {
        memcpy(item->buffer, block.buffer + (at->offset - start), at->length);
        item->is_verified = true;
    }
    buffer_return(&line->engine->buffers, block.buffer, length);
    return failure;
}

/* A ChunkRead. */
static int receive_one(struct pipeline *line, struct batch *batch, struct unpacker *from, size_t payload_bytes)
{
    const struct run *run = batch->items[0].run;
    size_t fields = unpack_array(from), offset = unpack_uint(from), hashes_bytes = 0, range_hash_bytes = 0;
    const unsigned char *hashes, *range_hash = NULL;
    bool fits;

    unpack_skip(from, 1);
    hashes = unpack_bytes(from, &hashes_bytes);
    if (run->is_exact && fields > 5) {
        unpack_skip(from, 2);
        range_hash = unpack_bytes(from, &range_hash_bytes);
    }
    if (from->failed || fields < 3)
        return EBADMSG;
    if (!run->is_exact)
        return payload_bytes == run->at.length ? receive_blocks(line, batch->items, hashes, hashes_bytes) : EBADMSG;
    fits = are_hashes_of(&run->at, hashes, hashes_bytes);
    if ((batch->got_block = !range_hash_bytes))
        return receive_around(line, batch->items, payload_bytes, fits ? hashes : NULL);
    if (range_hash_bytes != BLOCK_HASH_BYTES || offset != run->at.offset || payload_bytes != run->at.length)
        return EBADMSG;
    return receive_verified(line, batch->items, payload_bytes, fits ? range_hash : NULL);
}

/* A ChunksRead. */
static int receive_many(struct pipeline *line, struct batch *batch, struct unpacker *from, size_t payload_bytes)
{
    if (!unpack_array(from) || unpack_array(from) != batch->count)
        return EBADMSG;
    for (struct item *item = batch->items; item < batch->items + batch->count; item++) {
        size_t fields = unpack_array(from), size = unpack_uint(from), hashes_bytes = 0;
        const unsigned char *hashes = unpack_bytes(from, &hashes_bytes);
        bool is_sent = fields < 3 || !unpack_uint(from);
        int failure;

        unpack_skip(from, fields > 3 ? fields - 3 : 0);
        if (from->failed || fields < 2 || (is_sent && (size != item->run->at.length || size > payload_bytes)))
            return EBADMSG;
        if (is_sent && (failure = receive_blocks(line, item, hashes, hashes_bytes)))
            return failure;
        payload_bytes -= is_sent ? size : 0;
    }
    return payload_bytes ? EBADMSG : 0;
}

static struct batch *batch_numbered(struct pipeline *line, uint64_t request_id)
{
    for (struct batch *batch = line->batches; batch < line->batches + line->count; batch++)
        if (batch->link && batch->request_id == request_id)
            return batch;
    return NULL;
}

/* Sets ``answered`` when it knows whose reply this is. */
static int receive_reply(struct pipeline *line, struct batch **answered)
{
    unsigned char control[CONTROL_BYTES_MAX];
    struct unpacker from = {.at = control};
    int64_t began_us = now_in_us();
    struct frame frame;
    int failure;

    if ((failure = receive(line, control, FRAME_HEADER_BYTES)))
        return failure;
    line->wait_us = now_in_us() - began_us;
    if (!frame_decode(control, &frame) || frame.control_bytes > sizeof control)
        return EBADMSG;
    if (!(*answered = batch_numbered(line, frame.request_id)))
        return frame.kind == FRAME_ERROR ? ECONNRESET : EBADMSG;
    if ((failure = receive(line, control, frame.control_bytes)))
        return failure;
    if (frame.kind != FRAME_REPLY)
        return frame.kind == FRAME_ERROR && !frame.payload_bytes ? 0 : EBADMSG;
    from.left = frame.control_bytes;
    return ((*answered)->count > 1 ? receive_many : receive_one)(line, *answered, &from, frame.payload_bytes);
}

/* --- with the lock ------------------------------------------------------------------------------------------------ */

static bool is_whole_and_small(const struct run *run)
{
    return run->at.length == run->at.chunk_bytes && run->at.length <= GET_MANY_CHUNK_BYTES_MAX;
}

static void take(struct engine *engine, struct batch *batch, struct run *run)
{
    queue_remove(run);
    run_retain(engine, run);
    run->fetches++;
    batch->bytes += run_weight(run);
    batch->items[batch->count++] = (struct item){.run = run};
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

static void begin_batch(struct pipeline *line, struct run *first)
{
    struct engine *engine = line->engine;
    struct batch *batch = &line->batches[line->count++];
    struct server *server = line->link->server;

    batch->link = line->link;
    batch->request_id = ++line->link->last_request;
    batch->count = batch->bytes = 0;
    batch->got_block = false;
    take_batch(engine, batch, first);
    batch->sent_us = now_in_us();
    pace_begin(server, batch->bytes, batch->sent_us);
    batch->received_before = server->received_bytes;
    batch->owed_bytes = server->owed_bytes;
    TAILQ_INSERT_TAIL(&engine->batches, batch, in_engine);
    if (engine->review == NO_REVIEWS)
        engine_wake_python(engine);
    engine->review = REVIEW_WANTED;
}

/* Further requests wait behind the first, so a link takes only its share of the queue, and only if no other can. */
static void fill_pipeline(struct pipeline *line)
{
    struct server *server = line->link->server;
    struct run *next = queue_first(&server->queue);
    size_t share_bytes = server_lacks_links(line->engine, server) ? server->queue.bytes / server->links : 0, bytes = 0;

    do {
        begin_batch(line, next);
        bytes += line->batches[line->count - 1].bytes;
    } while (line->count < PIPELINE_MAX && bytes < share_bytes && (next = server_next_run(line->engine, server)));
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
        cache_fill(engine, run, item->buffer, FETCHED);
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
static void end_batch(struct engine *engine, struct batch *batch, struct server *server, int failure)
{
    struct item *end = batch->items + batch->count;
    bool has_buffers = false;

    TAILQ_REMOVE(&engine->batches, batch, in_engine);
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

static void count_reply(struct pipeline *line, const struct batch *batch)
{
    struct engine *engine = line->engine;
    struct target *target = map_target(&engine->map, batch->target);

    if (target)
        pace_note_wait(target, batch->bytes, line->wait_us, batch->owed_bytes == batch->bytes, now_in_us());
    if (batch->got_block)
        line->link->server->no_exact_until_ms = stream_now_ms() + NO_EXACT_MS;
    engine->counters[COUNTER_NATIVE_GETS]++;
    engine->counters[COUNTER_CHUNKS_FETCHED_TOGETHER] += batch->count > 1 ? batch->count : 0;
    engine->counters[COUNTER_GETS_PIPELINED] += batch != line->batches;
}

void remote_fetch(struct engine *engine, struct server *server)
{
    struct pipeline line; /* not zeroed: it is large */
    int failure = 0;

    line.engine = engine;
    line.link = link_take(engine, server);
    line.count = 0;
    engine->workers.fetching++;
    fill_pipeline(&line);
    engine_unlock(engine);
    for (size_t i = 0; i < line.count && !failure; i++)
        failure = send_request(&line.batches[i], engine->timeout_ms);
    for (size_t left = line.count; left && !failure; left--) {
        struct batch *batch = NULL;

        if ((failure = receive_reply(&line, &batch)))
            break;
        engine_lock(engine);
        count_reply(&line, batch);
        end_batch(engine, batch, server, 0);
        if (left > 1)
            engine_unlock(engine);
    }
    if (failure) {
        engine_lock(engine);
        server_avoid(engine, server, failure == ETIMEDOUT ? LATE_AVOID_MS : CLOSED_AVOID_MS);
        for (struct batch *batch = line.batches; batch < line.batches + line.count; batch++)
            if (batch->link)
                end_batch(engine, batch, server, failure);
        link_end(engine, line.link, failure);
    } else {
        link_make_idle(engine, line.link);
    }
    engine->workers.fetching--;
    if (engine->is_closed)
        pthread_cond_signal(&engine->link_returned);
}
