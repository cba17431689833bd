/*
 * Receives the replies to GET and GET_MANY (chunkserver/client/messages.py), in as many turns as their bytes take to
 * come. Nothing of a reply is trusted: sizes come from the metadata, and bytes count only if they have its hash. For a
 * range that begins or ends inside a block the server compares, and the range has hashes of its own.
 *
 * The functions return 0 or an errno.
 */
#include "engine.h"

#include <errno.h>
#include <string.h>

#include "transport/native/msgpack.h"

/* A server is late if it makes no progress for so long. One that is merely slow is measured, and gets less to do. */
static void note_progress(const struct engine *engine, struct reply *reply)
{
    reply->due_ms = stream_now_ms() + engine->timeout_ms;
}

void reply_await(const struct engine *engine, struct link *link)
{
    link->reply = (struct reply){.awaited_us = now_in_us()};
    note_progress(engine, &link->reply);
}

static int fill(const struct engine *engine, struct link *link, void *buffer, size_t end)
{
    struct reply *reply = &link->reply;
    size_t count = 0;
    int failure = stream_take(link->stream, (char *)buffer + reply->done_bytes, end - reply->done_bytes, &count);

    reply->done_bytes += count;
    if (count)
        note_progress(engine, reply);
    if (failure)
        return failure;
    return reply->done_bytes < end ? EAGAIN : 0;
}

/* --- the control: what the payload has for each item -------------------------------------------------------------- */

/* The block hashes from ``offset`` on, if ``hashes`` are the chunk's; otherwise NULL. */
static const unsigned char *hashes_from(const struct range *at, size_t offset, const unsigned char *hashes,
                                        size_t hashes_bytes)
{
    bool fit =
        hashes_bytes == checksum_hashes_bytes(at->chunk_bytes) && checksum_hashes_fit(hashes, hashes_bytes, at->hash);

    return fit ? hashes + checksum_hashes_bytes(offset) : NULL;
}

/* A ChunkRead. The server may send hashes that are known, and for an exact range the blocks around it. */
static int parse_one(struct reply *reply, struct unpacker *from, size_t payload_bytes)
{
    struct batch *batch = reply->batch;
    struct item *item = batch->items;
    const struct range *at = &item->run->at;
    size_t fields = unpack_array(from), offset = unpack_uint(from), hashes_bytes = 0, range_hash_bytes = 0;
    size_t start = at->offset / BLOCK_BYTES * BLOCK_BYTES;
    size_t end = smaller(round_up(at->offset + at->length, BLOCK_BYTES), at->chunk_bytes);
    const unsigned char *hashes, *range_hash = NULL;

    unpack_skip(from, 1);
    hashes = unpack_bytes(from, &hashes_bytes);
    if (item->run->is_exact && fields > 5) {
        unpack_skip(from, 2);
        range_hash = unpack_bytes(from, &range_hash_bytes);
    }
    if (from->failed || fields < 3)
        return EBADMSG;
    if (range_hash_bytes && (range_hash_bytes != checksum_hashes_bytes(at->length) || offset != at->offset))
        return EBADMSG;
    batch->got_blocks = item->run->is_exact && !range_hash_bytes;
    item->sent_bytes = batch->got_blocks ? end - start : at->length;
    item->hashes = hashes_from(at, start, hashes, hashes_bytes);
    reply->hash_list = item->hashes ? hashes : NULL;
    if (!hashes_bytes && batch->has_hashes)
        item->hashes = batch->hashes;
    if (range_hash_bytes && (item->hashes || !hashes_bytes))
        item->hashes = range_hash;
    return payload_bytes == item->sent_bytes ? 0 : EBADMSG;
}

/* A ChunksRead. */
static int parse_many(struct reply *reply, struct unpacker *from, size_t payload_bytes)
{
    struct batch *batch = reply->batch;

    if (!unpack_array(from) || unpack_array(from) != batch->count)
        return EBADMSG;
    for (struct item *item = batch->items; item < batch->items + batch->count; item++) {
        size_t fields = unpack_array(from), size = unpack_uint(from), hashes_bytes = 0;
        const unsigned char *hashes = unpack_bytes(from, &hashes_bytes);
        bool is_sent = fields < 3 || !unpack_uint(from);

        unpack_skip(from, fields > 3 ? fields - 3 : 0);
        if (from->failed || fields < 2 || (is_sent && (size != item->run->at.length || size > payload_bytes)))
            return EBADMSG;
        if (is_sent) {
            item->sent_bytes = size;
            item->hashes = hashes_from(&item->run->at, 0, hashes, hashes_bytes);
            payload_bytes -= size;
        }
    }
    return payload_bytes ? EBADMSG : 0;
}

/* --- the stages --------------------------------------------------------------------------------------------------- */

static int receive_header(const struct engine *engine, struct link *link)
{
    struct reply *reply = &link->reply;
    int failure = fill(engine, link, link->control, FRAME_HEADER_BYTES);

    if (failure)
        return failure;
    reply->wait_us = now_in_us() - reply->awaited_us;
    if (!frame_decode(link->control, &reply->frame) || reply->frame.control_bytes > sizeof link->control)
        return EBADMSG;
    for (struct batch *batch = link->batches; batch < link->batches + PIPELINE_MAX; batch++)
        if (batch->link && batch->request_id == reply->frame.request_id)
            reply->batch = batch;
    if (!reply->batch)
        return reply->frame.kind == FRAME_ERROR ? ECONNRESET : EBADMSG;
    reply->stage = IN_CONTROL;
    reply->done_bytes = 0;
    return 0;
}

static int receive_control(const struct engine *engine, struct link *link)
{
    struct reply *reply = &link->reply;
    const struct frame *frame = &reply->frame;
    struct unpacker from = {.at = link->control, .left = frame->control_bytes};
    int failure = fill(engine, link, link->control, frame->control_bytes);

    if (failure)
        return failure;
    reply->stage = IN_PAYLOAD;
    reply->done_bytes = 0;
    reply->item = reply->batch->items;
    if (frame->kind != FRAME_REPLY)
        return frame->kind == FRAME_ERROR && !frame->payload_bytes ? 0 : EBADMSG;
    return (reply->batch->count > 1 ? parse_many : parse_one)(reply, &from, frame->payload_bytes);
}

static void end_item(struct engine *engine, struct reply *reply)
{
    struct item *item = reply->item;
    const struct range *at = &item->run->at;

    if (reply->batch->got_blocks) {
        if (item->hashes && (item->buffer = buffer_take(&engine->buffers, at->length)))
            memcpy(item->buffer, reply->buffer + at->offset % BLOCK_BYTES, at->length);
        buffer_return(&engine->buffers, reply->buffer, item->sent_bytes);
    } else {
        item->buffer = reply->buffer;
    }
    item->is_verified = item->hashes && (item->buffer || item->is_in_place);
    reply->buffer = NULL;
    reply->done_bytes = 0;
}

static int receive_blocks(struct engine *engine, struct link *link, char *buffer)
{
    struct reply *reply = &link->reply;
    struct item *item = reply->item;

    while (reply->done_bytes < item->sent_bytes) {
        size_t start = reply->done_bytes / VERIFIED_BYTES * VERIFIED_BYTES;
        size_t size = smaller(item->sent_bytes - start, VERIFIED_BYTES);
        int failure = fill(engine, link, buffer, start + size);

        if (failure)
            return failure;
        link->server->received_bytes += round_up(size, PAGE_BYTES);
        if (item->hashes && !checksum_blocks_fit(buffer + start, size, item->hashes + checksum_hashes_bytes(start)))
            item->hashes = NULL;
    }
    end_item(engine, reply);
    return 0;
}

static int receive_item(struct engine *engine, struct link *link)
{
    struct reply *reply = &link->reply;
    struct item *item = reply->item;

    if (item->is_in_place && sink_enter(item->run->sink)) {
        int failure = receive_blocks(engine, link, item->run->place);

        sink_leave(item->run->sink);
        return failure;
    }
    if (item->is_in_place) { /* the sink has ended, so the rest is received only to reach the next reply */
        item->is_in_place = false;
        item->hashes = NULL;
    }
    if (!reply->buffer && !(reply->buffer = buffer_take(&engine->buffers, item->sent_bytes)))
        return ENOMEM;
    return receive_blocks(engine, link, reply->buffer);
}

int reply_receive(struct engine *engine, struct link *link)
{
    struct reply *reply = &link->reply;
    int failure = 0;

    if (reply->stage == IN_HEADER && (failure = receive_header(engine, link)))
        return failure;
    if (reply->stage == IN_CONTROL && (failure = receive_control(engine, link)))
        return failure;
    for (; reply->item < reply->batch->items + reply->batch->count; reply->item++)
        if (reply->item->sent_bytes && (failure = receive_item(engine, link)))
            return failure;
    return 0;
}
