#include "contents.h"

#include <assert.h>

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

/* engine_wide_bytes() at this offset. Chunks grow along a file, so those behind the usual window count too. */
static uint64_t wide_bytes(const struct engine_api *engine, const struct contents *file, uint64_t offset)
{
    size_t here = contents_search(file, offset), later = contents_search(file, offset + engine->ahead_bytes);

    if (later < file->count && file->extents[later].range.chunk_bytes > file->extents[here].range.chunk_bytes)
        here = later;
    return here < file->count ? engine_wide_bytes(engine, &file->extents[here].range) : 0;
}

struct reading contents_reading(const struct contents *file, const struct engine_api *engine, uint64_t node,
                                uint64_t offset, uint64_t end)
{
    uint64_t wide = wide_bytes(engine, file, offset);

    return (struct reading){node, offset, end, file->size, engine->cache_bytes, engine->ahead_bytes, 0, false, wide};
}

bool contents_read_ahead(const struct contents *file, const struct engine_api *engine, struct streams *streams,
                         const struct reading *read, struct ranges *ahead)
{
    struct advice advice = engine->advise(streams, read);

    while (*advice.asked < advice.until && has_room(ahead)) {
        uint64_t stop = least(advice.until, (*advice.asked / advice.step + 1) * advice.step);

        if (contents_ranges(file, *advice.asked, stop, ahead) == NOT_OFFERED)
            return false;
        *advice.asked = stop;
    }
    return has_room(ahead);
}

void ranges_prefetch(const struct ranges *ranges, struct engine_api *engine)
{
    if (!engine || !ranges->count)
        return;
    if (ranges->room_bytes > engine->cache_bytes)
        engine->make_room(engine, ranges->room_bytes);
    engine->prefetch(engine, ranges->at, ranges->count);
}
