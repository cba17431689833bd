/*
 * A stream's window is a multiple of what it has read, which bounds the waste: a look at a header or a random read
 * fetches nothing more. In an object store requests are slow and cost money, so there it grows faster, ends where a
 * chunk does, and moves by several chunks at a time, which the chunkserver joins.
 *
 * Doubling takes long where a window has to span many servers. So a stream that will probably go on to its end, because
 * it began with its file or its range is known, gets at once what the others leave of the shared window.
 *
 * Whether a file will be read to its end shows only after some reads, and by then a small one is over. So if most of
 * the last files were, a new one starts with the window that they have earned, within the same bound.
 *
 * A program that loads a mapped model jumps from tensor to tensor, and reads each to its end. So where the last streams
 * of a file were all much longer than the read that begins a new one, as much as the shortest of them is fetched at
 * once, and no more until that is used up.
 *
 * A *sweep* reads most of what it passes: one stream, or the threads of a loader that take one tensor after another.
 * Their streams are short, so the sweep earns the shared window for them. Large chunks put neighbouring bytes on the
 * same few servers, so there it earns a wider one.
 */
#include "readahead.h"

#include <string.h>

#include "transport/native/constants.h"

#define GROWTH 2
#define COLD_GROWTH 16
#define WINDOW_SHARE 8 /* a share of the cache, so that several streams do not evict each other's bytes */
#define COLD_CHUNKS_AT_ONCE 8ull
#define LARGE_BYTES (128u << 10) /* the kernel's own readahead; its READs may skip pages that it has */
#define PROVEN_BYTES (4 * LARGE_BYTES) /* less may be a header, or one small file of an image or archive */
#define LEARNT_FROM 3 /* streams */
#define TRUST_BEGUN 2u /* what a file takes at its first read, and gives back at its last: two in three must end */
#define TRUST_ENDED 3u
#define TRUST_MIN 4u /* after two files */
#define TRUST_MAX 16u /* several readers may each begin a file before any ends one */
#define SWEEP_REACH_BYTES (128u << 20) /* reads that are further from its front are not its own */
#define SWEEP_PROVEN_BYTES (8u << 20)
#define SWEEP_GROWTH 16 /* the growth of a sweep of large chunks that began with its file */

static uint64_t least(uint64_t one, uint64_t other)
{
    return one < other ? one : other;
}

static uint64_t most(uint64_t one, uint64_t other)
{
    return one > other ? one : other;
}

/* The length of the shortest of the file's last streams; 0 if it has too few. */
static uint64_t usual_length(const struct stream_of_reads *bucket, uint64_t node)
{
    uint64_t length = UINT64_MAX;
    unsigned found = 0;

    for (size_t i = 0; i < STREAMS && found < LEARNT_FROM; i++) {
        if (bucket[i].node == node) {
            length = least(length, bucket[i].next - bucket[i].first);
            found++;
        }
    }
    return found == LEARNT_FROM ? length : 0;
}

/* The stream that the read continues most closely, or a new one in place of the oldest. Reads may come out of order:
 * the stream that a late one begins must not capture the next. */
static struct stream_of_reads *stream_of(struct streams *streams, const struct reading *read)
{
    struct stream_of_reads *bucket = streams->buckets[read->node % STREAM_BUCKETS];
    struct stream_of_reads found = {.node = read->node, .marked_total = streams->read_bytes};
    uint64_t offset = read->offset, size = read->end - offset, slack = size >= LARGE_BYTES ? FUSE_IO_BYTES_MAX : 0;
    size_t at = STREAMS;

    for (size_t i = 0; i < STREAMS; i++) {
        bool continues = bucket[i].node == read->node && offset >= bucket[i].next && offset - bucket[i].next <= slack;

        if (continues && (at == STREAMS || bucket[i].next > bucket[at].next))
            at = i;
    }
    if (at < STREAMS) {
        found = bucket[at];
    } else {
        uint64_t usual = usual_length(bucket, read->node);

        found.first = found.marked = offset;
        if (usual / 2 >= most(size, READAHEAD_BYTES_MIN))
            found.expected = offset + least(usual, READAHEAD_BYTES_MAX);
    }
    memmove(bucket + 1, bucket, least(at, STREAMS - 1) * sizeof *bucket);
    *bucket = found;
    return bucket;
}

/* Streams divide the shared window as they divide the bytes that are read, so each is as far ahead in time. */
static uint64_t window_max(const struct streams *streams, struct stream_of_reads *stream, const struct reading *read)
{
    uint64_t own = stream->next - stream->marked, all = streams->read_bytes - stream->marked_total;
    /* A gateway has many certain streams, and their readers may be slow. */
    uint64_t assured = least(READAHEAD_BYTES_MAX >> read->is_certain, read->cache_bytes / WINDOW_SHARE);

    if (own >= 2ull * READAHEAD_STEP_BYTES) {
        stream->share = own < all ? (double)own / (double)all : 1;
        stream->marked = stream->next;
        stream->marked_total = streams->read_bytes;
    }
    return read->cold_bytes ? read->cold_bytes : most(assured, (uint64_t)(stream->share * (double)read->shared_bytes));
}

static uint64_t earned(const struct stream_of_reads *stream, const struct reading *read)
{
    uint64_t before = read->offset - stream->first;

    if (read->is_certain)
        return read->cold_bytes ? UINT64_MAX : GROWTH * most(read->end - stream->first, CHUNK_BYTES_DEFAULT);
    if (read->cold_bytes)
        return before || (!read->offset && read->end > BLOCK_BYTES) ? COLD_GROWTH * (read->end - stream->first) : 0;
    return stream->first && before < PROVEN_BYTES ? 0 : GROWTH * before;
}

/* Records the beginning or end of a file that takes several reads. Returns the window that the stream inherits. */
static uint64_t inherited(struct streams *streams, const struct stream_of_reads *stream, const struct reading *read)
{
    bool begins = !read->offset, ends = read->limit && read->end >= read->limit;
    uint64_t window = streams->trust >= TRUST_MIN ? streams->earned_bytes : 0;

    if (stream->first || read->is_certain || read->cold_bytes || (begins && ends))
        return 0;
    if (begins)
        streams->trust -= least(streams->trust, TRUST_BEGUN);
    if (ends) {
        streams->trust = least(streams->trust + TRUST_ENDED, TRUST_MAX);
        streams->earned_bytes = most(GROWTH * read->limit, streams->earned_bytes / 2);
    }
    return window;
}

/* What the other streams leave of the shared window. One that was given up counts until the cache has turned over,
 * which bounds what wrong guesses waste. */
static uint64_t window_left(const struct streams *streams, const struct stream_of_reads *stream,
                            const struct reading *read)
{
    uint64_t taken = 0;

    for (size_t i = 0; i < STREAM_BUCKETS; i++)
        for (const struct stream_of_reads *other = streams->buckets[i]; other < streams->buckets[i] + STREAMS; other++)
            if (other != stream && streams->read_bytes - other->marked_total < read->cache_bytes)
                taken += other->asked - other->next;
    return read->shared_bytes - least(taken, read->shared_bytes);
}

/* The window that the stream may have before it has earned it, if the others leave that. */
static uint64_t head_start(struct streams *streams, const struct stream_of_reads *stream, const struct reading *read)
{
    uint64_t window = inherited(streams, stream, read);

    if (read->cold_bytes || GROWTH * (read->offset - stream->first) >= read->shared_bytes)
        return 0;
    return read->is_certain || (!stream->first && read->offset >= PROVEN_BYTES) ? UINT64_MAX : window;
}

/* Records the read in the sweep that it is near, or in a new one in place of the oldest. */
static struct sweep *sweep_of(struct streams *streams, const struct reading *read)
{
    struct sweep *bucket = streams->sweeps[read->node % STREAM_BUCKETS];
    uint64_t size = read->end - read->offset;
    struct sweep found = {.node = read->node, .first = read->offset, .marked_total = streams->read_bytes - size};
    size_t at = 0;

    while (at < STREAMS && (bucket[at].node != read->node || read->end + SWEEP_REACH_BYTES < bucket[at].front ||
                            read->offset > bucket[at].front + SWEEP_REACH_BYTES))
        at++;
    if (at < STREAMS && read->offset != bucket[at].first) /* what an earlier pass asked for may be gone */
        found = bucket[at];
    found.first = least(found.first, read->offset);
    found.front = most(found.front, read->end);
    found.bytes += size;
    if (found.bytes - found.marked >= SWEEP_PROVEN_BYTES) {
        double share = (double)(found.bytes - found.marked) / (double)(streams->read_bytes - found.marked_total);

        /* Readers take turns in bursts, and a window that was too wide for a moment cannot be taken back. */
        found.share = found.marked && share > found.share ? (3 * found.share + share) / 4 : share;
        found.marked = found.bytes;
        found.marked_total = streams->read_bytes;
    }
    memmove(bucket + 1, bucket, least(at, STREAMS - 1) * sizeof *bucket);
    *bucket = found;
    return bucket;
}

/* The stream at the front of a sweep reads ahead for all of it. */
static void widen(struct advice *advice, struct sweep *sweep, const struct reading *read)
{
    uint64_t length = sweep->front - sweep->first;
    uint64_t window = (uint64_t)(sweep->share * (double)most(read->wide_bytes, read->shared_bytes));

    if (!window || read->cold_bytes || read->end < sweep->front || sweep->bytes < length - length / 3)
        return;
    if (!read->is_certain)
        window = least(window, read->wide_bytes && sweep->first < PROVEN_BYTES ? SWEEP_GROWTH * length : length);
    if (window <= READAHEAD_BYTES_MAX)
        return;
    sweep->asked = *advice->asked = most(sweep->asked, *advice->asked);
    advice->asked = &sweep->asked;
    advice->until = most(advice->until, (read->end + window) / advice->step * advice->step);
}

struct advice readahead_advise(struct streams *streams, const struct reading *read)
{
    struct stream_of_reads *stream = stream_of(streams, read);
    struct advice advice = {&stream->asked, 0,
                            read->cold_bytes || read->is_certain ? CHUNK_BYTES_DEFAULT : READAHEAD_STEP_BYTES};
    uint64_t unit = advice.step, window, bytes_max, start;

    streams->read_bytes += read->end - read->offset;
    stream->next = read->end;
    stream->asked = most(stream->asked, read->end);
    bytes_max = window_max(streams, stream, read);
    window = least(earned(stream, read), bytes_max);
    start = head_start(streams, stream, read);
    if (window < least(start, read->limit - least(read->end, read->limit)))
        window = most(window, least(start, window_left(streams, stream, read)));
    while (unit > BLOCK_BYTES && unit > window / 2)
        unit /= 2;
    advice.until = window ? (read->end + window) / unit * unit : 0;
    if (read->cold_bytes && advice.until < read->limit &&
        advice.until < stream->asked + least(window / 2, COLD_CHUNKS_AT_ONCE * CHUNK_BYTES_DEFAULT))
        advice.until = 0;
    if (read->end <= stream->expected && !read->is_certain) {
        bool is_long = stream->expected - stream->first == READAHEAD_BYTES_MAX; /* it goes on as a scan at once */

        advice.until = most(is_long ? advice.until : 0, least(stream->expected, read->end + bytes_max));
    }
    widen(&advice, sweep_of(streams, read), read);
    advice.until = least(advice.until, read->limit);
    return advice;
}
