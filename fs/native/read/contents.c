#include "read/contents.h"

#include <string.h>

#define BUCKETS 64
#define STREAMS 8 /* of the files in one bucket */
#define WINDOW_BYTES_MAX (16u << 20) /* READAHEAD_BYTES_MAX of base/limits.py */
#define WINDOW_SHARE 8 /* of the cache, so that several streams do not evict each other's bytes */
#define STEP_BYTES (2u << 20) /* one request, and one huge page */
#define LARGE_BYTES (128u << 10) /* the kernel's own readahead; its READs may skip pages that it has */

static struct stream {
    uint64_t node, first, next, asked;
} streams[BUCKETS][STREAMS]; /* the most recent first */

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

enum coverage contents_ranges(const struct contents *file, uint64_t offset, uint64_t end,
                              struct range ranges[RANGES_MAX], size_t *count)
{
    *count = 0;
    for (size_t i = contents_search(file, offset); offset < end; i++) {
        const struct extent *extent = i < file->count ? &file->extents[i] : NULL;
        struct range *range = ranges + *count;

        if (!extent || extent->offset > offset)
            return NOT_OFFERED;
        if (!extent->range.chunk || *count == RANGES_MAX)
            return ONLY_IN_PYTHON;
        *range = extent->range;
        range->offset += (uint32_t)(offset - extent->offset);
        range->length = (uint32_t)(least(extent->end, end) - offset);
        offset += range->length;
        ++*count;
    }
    return IN_CHUNKS;
}

/* The stream that the READ continues, or a new one in place of the oldest. */
static struct stream *stream_of(uint64_t node, uint64_t offset, uint64_t end)
{
    struct stream *bucket = streams[node % BUCKETS], found = {node, offset, offset, offset};
    uint64_t slack = end - offset >= LARGE_BYTES ? 1u << 20 : 0;
    size_t at = 0;

    while (at < STREAMS && (bucket[at].node != node || offset < bucket[at].next || offset > bucket[at].next + slack))
        at++;
    if (at < STREAMS)
        found = bucket[at];
    memmove(bucket + 1, bucket, least(at, STREAMS - 1) * sizeof *bucket);
    *bucket = found;
    return bucket;
}

/* The window is twice what the stream has read before, which bounds the waste. It moves in steps that make large
 * requests. */
void contents_read_ahead(struct engine_api *engine, uint64_t node, const struct contents *file, uint64_t offset,
                         uint64_t end)
{
    struct stream *stream = stream_of(node, offset, end);
    uint64_t window = least(2 * (offset - stream->first), least(WINDOW_BYTES_MAX, engine->cache_bytes / WINDOW_SHARE));
    uint64_t step = STEP_BYTES, until;

    stream->next = end;
    if (stream->asked < end)
        stream->asked = end;
    if (stream->first && offset - stream->first < 4 * LARGE_BYTES) /* it may be one small file of an image or archive */
        return;
    while (step > BLOCK_BYTES && step > window / 2)
        step /= 2;
    until = least((end + window) / step * step, file->size);
    while (stream->asked < until) {
        uint64_t stop = least(until, (stream->asked / STEP_BYTES + 1) * STEP_BYTES);
        struct range ranges[RANGES_MAX];
        size_t count;

        if (contents_ranges(file, stream->asked, stop, ranges, &count) == NOT_OFFERED)
            return;
        engine->prefetch(engine, ranges, count);
        stream->asked = stop;
    }
}
