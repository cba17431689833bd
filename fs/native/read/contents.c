#include "read/contents.h"

#include <assert.h>
#include <string.h>

#define WINDOW_SHARE 8 /* of the cache, so that several streams do not evict each other's bytes */
#define STEP_BYTES (2u << 20) /* one request, and one huge page */
#define LARGE_BYTES (128u << 10) /* the kernel's own readahead; its READs may skip pages that it has */

static uint64_t least(uint64_t one, uint64_t other)
{
    return one < other ? one : other;
}

bool extents_are_valid(const void *bytes, size_t size)
{
    const struct extent *extents = bytes;

    for (size_t i = 0; i < size / sizeof *extents; i++) {
        const struct extent *one = &extents[i];

        if (one->offset >= one->end || (i && one->offset < one[-1].end) ||
            (one->range.chunk && one->end - one->offset != one->range.length))
            return false;
    }
    return size % sizeof *extents == 0;
}

size_t contents_search(const struct contents *file, uint64_t offset)
{
    size_t low = 0, high = file->count;

    while (low < high) {
        size_t middle = (low + high) / 2;

        if (file->extents[middle].end <= offset)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

static bool has_room(const struct ranges *ranges)
{
    return ranges->count + RANGES_MAX <= sizeof ranges->at / sizeof *ranges->at;
}

enum coverage contents_ranges(const struct contents *file, uint64_t offset, uint64_t end, struct ranges *ranges)
{
    size_t count_max = ranges->count + RANGES_MAX;

    assert(has_room(ranges));
    for (size_t i = contents_search(file, offset); offset < end; i++) {
        const struct extent *extent = i < file->count ? &file->extents[i] : NULL;
        struct range *range = ranges->at + ranges->count;

        if (!extent || extent->offset > offset)
            return NOT_OFFERED;
        if (!extent->range.chunk || ranges->count == count_max)
            return ONLY_IN_PYTHON;
        *range = extent->range;
        range->offset += (uint32_t)(offset - extent->offset);
        range->length = (uint32_t)(least(extent->end, end) - offset);
        offset += range->length;
        ranges->count++;
    }
    return IN_CHUNKS;
}

/* The stream that the READ continues most closely, or a new one in place of the oldest. Receivers may decide READs out
 * of order: the stream that a late one begins must not capture the next. */
static struct stream *stream_of(struct streams *streams, uint64_t node, uint64_t offset, uint64_t end)
{
    struct stream *bucket = streams->buckets[node % STREAM_BUCKETS],
                  found = {node, offset, offset, offset, offset, streams->read_bytes, 0};
    uint64_t slack = end - offset >= LARGE_BYTES ? 1u << 20 : 0;
    size_t at = STREAMS;

    for (size_t i = 0; i < STREAMS; i++) {
        bool continues = bucket[i].node == node && offset >= bucket[i].next && offset - bucket[i].next <= slack;

        if (continues && (at == STREAMS || bucket[i].next > bucket[at].next))
            at = i;
    }
    if (at < STREAMS)
        found = bucket[at];
    memmove(bucket + 1, bucket, least(at, STREAMS - 1) * sizeof *bucket);
    *bucket = found;
    return bucket;
}

/* Streams divide the engine's window as they divide the bytes that are read, so each is as far ahead in time. */
static uint64_t window_max(const struct streams *streams, struct stream *stream)
{
    uint64_t own = stream->next - stream->marked, all = streams->read_bytes - stream->marked_total;
    uint64_t usual = least(READAHEAD_BYTES_MAX, streams->engine->cache_bytes / WINDOW_SHARE), due;

    if (own >= 2 * STEP_BYTES) {
        stream->share = own < all ? (double)own / (double)all : 1;
        stream->marked = stream->next;
        stream->marked_total = streams->read_bytes;
    }
    due = (uint64_t)(stream->share * (double)streams->engine->ahead_bytes);
    return due > usual ? due : usual;
}

/* The window is twice what the stream has read before, which bounds the waste. It moves in steps that make large
 * requests. */
void contents_read_ahead(struct streams *streams, uint64_t node, const struct contents *file, uint64_t offset,
                         uint64_t end, struct ranges *ahead)
{
    struct stream *stream = stream_of(streams, node, offset, end);
    uint64_t step = STEP_BYTES, window, until;

    streams->read_bytes += end - offset;
    stream->next = end;
    window = least(2 * (offset - stream->first), window_max(streams, stream));
    if (stream->asked < end)
        stream->asked = end;
    if (stream->first && offset - stream->first < 4 * LARGE_BYTES) /* it may be one small file of an image or archive */
        return;
    while (step > BLOCK_BYTES && step > window / 2)
        step /= 2;
    until = least((end + window) / step * step, file->size);
    while (stream->asked < until && has_room(ahead)) {
        uint64_t stop = least(until, (stream->asked / STEP_BYTES + 1) * STEP_BYTES);

        if (contents_ranges(file, stream->asked, stop, ahead) == NOT_OFFERED)
            return;
        stream->asked = stop;
    }
}

void ranges_prefetch(const struct ranges *ranges, struct engine_api *engine)
{
    if (engine && ranges->count)
        engine->prefetch(engine, ranges->at, ranges->count);
}
