#include "read/gaps.h"

#include <sys/param.h>

#include "transport/native/constants.h"

#define LONG_BYTES (2ull << 20) /* more than the kernel reads around a page fault */
#define BEHIND_UNITS (READAHEAD_BYTES_MAX / GAP_UNIT_BYTES) /* less is no jump: reads come out of order */
#define PIECES_MIN 3
#define ADVANCE_SHARE 16 /* of the span, that must have been read */
#define PROVEN_SHARE 6
#define ADVANCE_WINDOWS 4 /* the links need a backlog, because nothing is added while the program waits */

static bool has(const uint64_t *bits, uint32_t unit)
{
    return unit < GAP_UNITS && bits[unit / 64] >> unit % 64 & 1;
}

static void add(uint64_t *bits, uint32_t unit)
{
    bits[unit / 64] |= 1ull << unit % 64;
}

/* The nearest boundary, so that pieces which meet have adjacent units. */
static uint32_t unit_at(uint64_t offset)
{
    return (uint32_t)((offset + GAP_UNIT_BYTES / 2) / GAP_UNIT_BYTES);
}

/* The file's entry, or the one that was used least recently. */
static struct pieces *entry_for(struct gaps *gaps, uint64_t node)
{
    struct pieces *oldest = gaps->files;

    for (struct pieces *file = gaps->files; file < gaps->files + GAP_FILES; file++) {
        if (file->node == node)
            return file;
        if (file->seen_total < oldest->seen_total)
            oldest = file;
    }
    return oldest;
}

static void record(struct pieces *file, const struct stream_of_reads *stream, const struct reading *read)
{
    bool is_new = read->offset - stream->first < LONG_BYTES;
    uint32_t first = unit_at(is_new ? stream->first : read->offset), end = unit_at(read->end);

    if (file->node != read->node || (is_new && has(file->read, (first + end) / 2))) /* the latter is another pass */
        *file = (struct pieces){.node = read->node, .first = first};
    if (end + BEHIND_UNITS <= file->end && first < end && !has(file->read, end - 1)) {
        file->has_returned = true;
        file->has_met |= has(file->read, end) || (is_new && has(file->read, first - 1));
    }
    file->count += is_new;
    file->first = MIN(file->first, first);
    file->end = MAX(file->end, end);
    for (uint32_t unit = first; unit < end; unit++) {
        file->read_count += !has(file->read, unit);
        add(file->read, unit);
    }
    for (uint32_t unit = end; unit < MIN(stream->asked, read->limit) / GAP_UNIT_BYTES; unit++)
        add(file->asked, unit);
}

/* How many units of its gaps the file has earned. */
static uint64_t earned(const struct pieces *file, const struct reading *read)
{
    uint64_t count = file->read_count, span = file->end - file->first;

    if (!file->has_returned || file->count < PIECES_MIN || count * ADVANCE_SHARE < span)
        return 0;
    return ADVANCE_WINDOWS * MIN(count, read->shared_bytes / GAP_UNIT_BYTES) +
           (file->has_met && count * PROVEN_SHARE >= span) * count;
}

/* Gaps wait in the cache until they are read. That is at most about the advance and half of the span. */
static uint64_t room_bytes(const struct gaps *gaps, const struct streams *streams, const struct reading *read)
{
    uint64_t units = 0, advance = ADVANCE_WINDOWS * read->shared_bytes / GAP_UNIT_BYTES;

    for (const struct pieces *file = gaps->files; file < gaps->files + GAP_FILES; file++)
        if (earned(file, read) && streams->read_bytes - file->seen_total < read->cache_bytes)
            units += MIN(advance + (file->end - file->first) / 2, file->end - file->first - file->read_count);
    return units * GAP_UNIT_BYTES + read->shared_bytes;
}

static bool is_missing(const struct pieces *file, uint32_t unit)
{
    return !has(file->read, unit) && !has(file->asked, unit);
}

/* The first missing unit from ``unit`` on; at least ``stop`` if there is none before that. */
static uint32_t next_missing(const struct pieces *file, uint32_t unit, uint32_t stop)
{
    while (unit < stop && !is_missing(file, unit))
        unit += !(unit % 64) && !~(file->read[unit / 64] | file->asked[unit / 64]) ? 64 : 1;
    return unit;
}

/* Up to ``count`` units of the first gap. Then come the margins of the span: the fewer pieces there are, the further
 * out the next may lie. */
static struct gap take_gap(struct pieces *file, uint32_t count, uint64_t size)
{
    uint32_t all = (uint32_t)howmany(size, GAP_UNIT_BYTES), margin = 2 * (file->end - file->first) / file->count;
    uint32_t stop = MIN(file->end, all), first = next_missing(file, file->first, stop), end;

    if (first >= stop) {
        stop = MIN(file->end + margin, all);
        first = next_missing(file, file->first - MIN(margin, file->first), stop);
    }
    for (end = first; end < MIN(stop, first + count) && is_missing(file, end); end++)
        add(file->asked, end);
    file->asked_count += end - first;
    if (first == end)
        return (struct gap){0};
    /* A unit that counts as read may lack almost half of its bytes. */
    return (struct gap){.offset = (uint64_t)first * GAP_UNIT_BYTES - has(file->read, first - 1) * GAP_UNIT_BYTES / 2,
                        .end = MIN((uint64_t)end * GAP_UNIT_BYTES + has(file->read, end) * GAP_UNIT_BYTES / 2, size)};
}

struct gap gaps_advise(struct gaps *gaps, const struct streams *streams, const struct reading *read,
                       uint64_t room_bytes_max)
{
    const struct stream_of_reads *stream = streams->buckets[read->node % STREAM_BUCKETS];
    const uint32_t step = READAHEAD_STEP_BYTES / GAP_UNIT_BYTES;
    struct pieces *file;
    struct gap gap;
    uint64_t room;

    /* The window of one stream is enough for a scan, and for one or two servers. */
    if (!stream->first || read->end - stream->first < LONG_BYTES || read->shared_bytes <= READAHEAD_BYTES_MAX ||
        read->limit > (uint64_t)GAP_UNITS * GAP_UNIT_BYTES)
        return (struct gap){0};
    record(file = entry_for(gaps, read->node), stream, read);
    file->seen_total = streams->read_bytes;
    if (file->asked_count + step > earned(file, read) || (room = room_bytes(gaps, streams, read)) > room_bytes_max)
        return (struct gap){0};
    gap = take_gap(file, (uint32_t)MIN(earned(file, read) - file->asked_count, 16 * step), read->limit);
    gap.room_bytes = room;
    return gap;
}
