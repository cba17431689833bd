/*
 * Fetches runs from a chunkserver with GET and GET_MANY (chunkserver/client/messages.py). A link has one request in
 * flight. Nothing of a reply is trusted: sizes come from the metadata, and bytes count only if they have its hash.
 */
#include "engine.h"

#include <errno.h>

#include "transport/native/frame.h"
#include "transport/native/msgpack.h"

#define CONTROL_BYTES_MAX (2 * HASHES_BYTES_MAX)
#define VERIFIED_BYTES (4 * BLOCK_BYTES) /* at a time, while the processor's cache has them */
#define CLOSED_AVOID_MS 1000 /* it may have restarted */
#define LATE_AVOID_MS 10000 /* by then the map shows whether it is down */

struct batch {
    uint32_t target;
    size_t count;
    struct item {
        struct run *run; /* without the lock only its range may be used */
        char *buffer;
        bool is_verified;
    } items[BATCH_RUNS_MAX];
    struct link *link;
    int64_t deadline_ms;
};

/* --- without the lock; these return 0 or an errno ----------------------------------------------------------------- */

static void pack_get(struct packer *to, const struct batch *batch)
{
    const struct range *at = &batch->items[0].run->at;

    pack_array(to, 5);
    pack_uint(to, batch->target);
    pack_uint(to, at->chunk);
    pack_uint(to, at->offset);
    pack_uint(to, at->length);
    pack_bytes(to, at->permit, at->permit_bytes);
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

static int send_request(const struct batch *batch, int timeout_ms)
{
    unsigned char bytes[FRAME_HEADER_BYTES + CONTROL_BYTES_MAX];
    struct packer to = {.at = bytes + FRAME_HEADER_BYTES, .left = CONTROL_BYTES_MAX};
    /* The server must not give up first: its error would hide that it is slow. */
    struct frame frame = {
        .kind = FRAME_REQUEST, .request_id = ++batch->link->last_request, .deadline_ms = 2u * timeout_ms};

    frame.method = batch->count > 1 ? METHOD_GET_MANY : METHOD_GET;
    (batch->count > 1 ? pack_get_many : pack_get)(&to, batch);
    frame.control_bytes = (uint32_t)(CONTROL_BYTES_MAX - to.left);
    frame_encode(bytes, &frame);
    return stream_send(batch->link->stream, &(struct iovec){bytes, (size_t)(to.at - bytes)}, 1, batch->deadline_ms);
}

static int receive_blocks(const struct batch *batch, struct item *item, const unsigned char *hashes,
                          size_t hashes_bytes)
{
    const struct range *at = &item->run->at;
    bool fits =
        hashes_bytes == checksum_hashes_bytes(at->chunk_bytes) && checksum_hashes_fit(hashes, hashes_bytes, at->hash);

    for (size_t done = 0; done < at->length; done += VERIFIED_BYTES) {
        size_t size = smaller(at->length - done, VERIFIED_BYTES);
        int failure = stream_receive(batch->link->stream, item->buffer + done, size, batch->deadline_ms);

        if (failure)
            return failure;
        fits =
            fits && checksum_blocks_fit(item->buffer + done, size, hashes + checksum_hashes_bytes(at->offset + done));
    }
    item->is_verified = fits;
    return 0;
}

/* A ChunkRead. */
static int receive_one(struct batch *batch, struct unpacker *from, size_t payload_bytes)
{
    size_t fields = unpack_array(from), hashes_bytes = 0;
    const unsigned char *hashes;

    unpack_skip(from, 2);
    hashes = unpack_bytes(from, &hashes_bytes);
    if (from->failed || fields < 3 || payload_bytes != batch->items[0].run->at.length)
        return EBADMSG;
    return receive_blocks(batch, batch->items, hashes, hashes_bytes);
}

/* A ChunksRead. */
static int receive_many(struct batch *batch, struct unpacker *from, size_t payload_bytes)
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
        if (is_sent && (failure = receive_blocks(batch, item, hashes, hashes_bytes)))
            return failure;
        payload_bytes -= is_sent ? size : 0;
    }
    return payload_bytes ? EBADMSG : 0;
}

static int exchange(struct batch *batch, int timeout_ms)
{
    unsigned char control[CONTROL_BYTES_MAX];
    struct stream *stream = batch->link->stream;
    struct unpacker from = {.at = control};
    struct frame frame;
    int failure;

    batch->deadline_ms = stream_now_ms() + timeout_ms;
    if ((failure = send_request(batch, timeout_ms)) ||
        (failure = stream_receive(stream, control, FRAME_HEADER_BYTES, batch->deadline_ms)))
        return failure;
    if (!frame_decode(control, &frame) || frame.control_bytes > sizeof control)
        return EBADMSG;
    if (frame.request_id != batch->link->last_request)
        return frame.kind == FRAME_ERROR ? ECONNRESET : EBADMSG;
    if ((failure = stream_receive(stream, control, frame.control_bytes, batch->deadline_ms)))
        return failure;
    if (frame.kind != FRAME_REPLY)
        return frame.kind == FRAME_ERROR && !frame.payload_bytes ? 0 : EBADMSG;
    from.left = frame.control_bytes;
    return (batch->count > 1 ? receive_many : receive_one)(batch, &from, frame.payload_bytes);
}

/* Afterwards only the verified items have buffers. Without memory none is requested, and Python reads them. */
static int fetch(struct engine *engine, struct batch *batch)
{
    struct item *end = batch->items + batch->count;
    bool has_memory = true;
    int failure;

    for (struct item *item = batch->items; has_memory && item < end; item++) {
        item->buffer = buffer_take(&engine->buffers, item->run->at.length);
        has_memory = item->buffer != NULL;
    }
    failure = has_memory ? exchange(batch, engine->timeout_ms) : 0;
    for (struct item *item = batch->items; item < end; item++)
        if (!item->is_verified)
            buffer_return(&engine->buffers, item->buffer, item->run->at.length);
    return failure;
}

/* --- with the lock ------------------------------------------------------------------------------------------------ */

static bool is_whole_and_small(const struct run *run)
{
    return run->at.length == run->at.chunk_bytes && run->at.length <= GET_MANY_CHUNK_BYTES_MAX;
}

static void take(struct batch *batch, struct run *run)
{
    queue_remove(run);
    batch->items[batch->count++] = (struct item){.run = run};
}

/* The first run, and the small chunks of the same target that wait close behind it. */
static void take_batch(struct batch *batch, struct run *first)
{
    struct run *next = is_whole_and_small(first) ? TAILQ_NEXT(first, in_list) : NULL;
    size_t bytes = first->at.length;

    batch->target = first->target;
    take(batch, first);
    for (size_t seen = 0; next && batch->count < BATCH_RUNS_MAX && seen < 4 * BATCH_RUNS_MAX; seen++) {
        struct run *run = next;

        next = TAILQ_NEXT(run, in_list);
        if (run->target != batch->target || !is_whole_and_small(run))
            continue;
        if ((bytes += run->at.length) > BATCH_BYTES_MAX)
            return;
        take(batch, run);
    }
}

static void end_item(struct engine *engine, const struct item *item, int failure)
{
    if (item->is_verified) {
        engine->counters[COUNTER_FETCHED_BYTES] += item->run->at.length;
        cache_fill(engine, item->run, item->buffer, FETCHED);
        return;
    }
    if (failure && failure != EBADMSG)
        route(engine, item->run);
    else
        cache_fill(engine, item->run, NULL, FETCHED);
}

void remote_fetch(struct engine *engine, struct server *server)
{
    struct batch batch = {.link = link_take(engine, server)};
    int failure;

    take_batch(&batch, queue_first(&server->queue));
    engine->workers.fetching++;
    engine_unlock(engine);
    failure = fetch(engine, &batch);
    engine_lock(engine);
    engine->workers.fetching--;
    if (failure) {
        link_end(engine, batch.link, failure);
        server_avoid(engine, server, failure == ETIMEDOUT ? LATE_AVOID_MS : CLOSED_AVOID_MS);
    } else {
        link_make_idle(engine, batch.link);
        engine->counters[COUNTER_NATIVE_GETS]++;
        engine->counters[COUNTER_CHUNKS_FETCHED_TOGETHER] += batch.count > 1 ? batch.count : 0;
    }
    for (size_t i = 0; i < batch.count; i++)
        end_item(engine, &batch.items[i], failure);
    if (engine->is_closed)
        pthread_cond_signal(&engine->link_returned);
}
