#include "records.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/uio.h>
#include <unistd.h>

#include "direct_reads.h"
#include "lookup.h"
#include "transport/native/page_cache.h"

/* chunkserver/store/record.py. Little-endian. */
struct __attribute__((packed)) header {
    char magic[8];
    uint16_t format;
    uint8_t state, unused;
    uint32_t segment;
    uint64_t position;
    unsigned char cluster_id[CLUSTER_ID_BYTES];
    uint64_t chunk, ino, file_offset;
    uint32_t chunk_bytes;
    unsigned char chunk_hash[CHUNK_HASH_BYTES];
    uint64_t stored_ns, checksum;
};

_Static_assert((GET_MANY_BYTES_MAX / BLOCK_BYTES + GET_MANY_CHUNKS_MAX) * BLOCK_HASH_BYTES <= HASHES_BYTES_MAX,
               "hashes fit");
_Static_assert(GET_MANY_BYTES_MAX + GET_MANY_CHUNKS_MAX * 2 * RECORD_ALIGN_BYTES <= GET_BYTES_MAX, "records fit");

struct visit {
    struct disk *disk;
    int place;
    int fd; /* of ``segment``; -1: none is open */
    bool is_direct; /* ``fd`` has O_DIRECT */
    uint32_t segment;
    unsigned char *head;
    unsigned gets;
};

static bool begin(struct visit *visit, struct disk *disk, struct record_buffers *buffers)
{
    *visit = (struct visit){.disk = disk, .place = disk_enter(disk), .fd = -1, .head = buffers->head};
    return visit->place >= 0;
}

static int64_t note_progress(struct visit *visit)
{
    return visit->disk->progress_ns[visit->place] = now_ns();
}

static void close_segment(struct visit *visit)
{
    if (visit->fd >= 0)
        close(visit->fd);
    visit->fd = -1;
    visit->is_direct = false;
}

static bool open_segment(struct visit *visit, uint32_t segment)
{
    if (visit->fd < 0 || visit->segment != segment) {
        close_segment(visit);
        visit->fd = disk_open_segment(visit->disk, segment);
        visit->segment = segment;
    }
    return visit->fd >= 0;
}

/* Returns whether reads of the open segment are direct now. A filesystem may refuse that. */
static bool set_direct(struct visit *visit, bool is_direct)
{
    if (is_direct != visit->is_direct && !fcntl(visit->fd, F_SETFL, fcntl(visit->fd, F_GETFL) ^ O_DIRECT))
        visit->is_direct = is_direct;
    return visit->is_direct;
}

static void end(struct visit *visit)
{
    close_segment(visit);
    disk_leave(visit->disk, visit->place, visit->gets);
}

static size_t head_bytes(const struct row *row)
{
    return roundup(sizeof(struct header) + checksum_hashes_bytes(row->chunk_bytes), RECORD_ALIGN_BYTES);
}

static size_t record_bytes(const struct row *row)
{
    return head_bytes(row) + roundup(row->chunk_bytes, RECORD_ALIGN_BYTES);
}

static enum code take_row(const struct lookup *lookup, struct row *row)
{
    if (lookup->result == ABSENT)
        return CHUNK_MISSING;
    if (lookup->result != FOUND || BYTE_ORDER != LITTLE_ENDIAN)
        return DECLINED;
    *row = lookup->row;
    return row->chunk_bytes && row->chunk_bytes <= CHUNK_BYTES_MAX ? OK : DECLINED;
}

static enum code look_up(struct visit *visit, uint64_t chunk, struct row *row, bool uses_cache)
{
    struct lookup lookup = {.chunk = chunk};

    lookup_rows(visit->disk, &lookup, 1, uses_cache);
    note_progress(visit);
    return take_row(&lookup, row);
}

/* Fills all parts, and changes ``parts``. Python judges what other errors than EIO say about a disk (store/faults.py).
 */
static enum code read_fully(struct visit *visit, struct iovec *parts, int count, uint64_t position)
{
    while (count) {
        int64_t began_ns = note_progress(visit);
        ssize_t got = preadv(visit->fd, parts, count, (off_t)position);
        bool is_broken = got < 0 && errno == EIO;

        disk_note_read(visit->disk, note_progress(visit) - began_ns, is_broken);
        if (got <= 0)
            return !got || is_broken ? CHUNK_CORRUPT : DECLINED;
        for (position += got; count && (size_t)got >= parts->iov_len; parts++, count--)
            got -= (ssize_t)parts->iov_len;
        if (count)
            *parts = (struct iovec){(char *)parts->iov_base + got, parts->iov_len - got};
    }
    return OK;
}

static bool should_be_direct(const struct visit *visit, const struct blocks *read)
{
    uint64_t range[] = {read->range.chunk, read->start};

    return !page_cache_has(visit->fd, read->row.position + head_bytes(&read->row) + read->start, read->size) &&
           caching_bypasses(&visit->disk->caching, checksum_of(range, sizeof range),
                            read->row.chunk_bytes >= DIRECT_BYTES_MIN, now_ns() / (1000 * NS_PER_MS));
}

static enum code fill(struct visit *visit, const struct blocks *read, bool may_be_direct)
{
    size_t head = head_bytes(&read->row);
    struct iovec parts[] = {{visit->head, head}, {read->data, read->size}};
    uint64_t position = read->row.position;
    int64_t began_ns;
    enum code code;
    bool has_head;

    if (!open_segment(visit, read->row.segment))
        return DECLINED;
    /* Linux begins to fetch what this does not find, so the disk works on head and blocks at once. */
    has_head = !read->start || preadv2(visit->fd, parts, 1, (off_t)position, RWF_NOWAIT) == (ssize_t)head;
    if (set_direct(visit, may_be_direct && should_be_direct(visit, read)))
        parts[1].iov_len = roundup(read->size, RECORD_ALIGN_BYTES);
    began_ns = now_ns();
    code = read->start ? read_fully(visit, parts + 1, 1, position + head + read->start)
                       : read_fully(visit, parts, 2, position);
    if (visit->is_direct && !code)
        caching_note(&visit->disk->caching, read->size, now_ns() - began_ns);
    if (code || has_head)
        return code;
    set_direct(visit, false);
    return read_fully(visit, parts, 1, position);
}

static bool is_header_of(const struct header *header, const struct blocks *read, const struct disk *disk)
{
    const struct row *row = &read->row;

    return !memcmp(header->magic, RECORD_MAGIC, sizeof header->magic) && header->format == RECORD_FORMAT &&
           header->checksum == checksum_of(header, offsetof(struct header, checksum)) &&
           !memcmp(header->cluster_id, disk->cluster_id, CLUSTER_ID_BYTES) && header->chunk == read->range.chunk &&
           header->segment == row->segment && header->position == row->position &&
           header->chunk_bytes == row->chunk_bytes && header->stored_ns == row->stored_ns &&
           !memcmp(header->chunk_hash, row->chunk_hash, CHUNK_HASH_BYTES);
}

static enum code verify(struct visit *visit, struct blocks *read, const unsigned char *head)
{
    size_t hashes_bytes = checksum_hashes_bytes(read->row.chunk_bytes);
    struct header header;

    if (read->is_exact) /* first: damage until now fails the blocks' hashes, and later damage these */
        checksum_block_hashes(blocks_range(read), read->range.length, read->range_hash);
    memcpy(&header, head, sizeof header);
    memcpy(read->hashes, head + sizeof header, hashes_bytes);
    if (!is_header_of(&header, read, visit->disk))
        return CHUNK_CORRUPT;
    if (header.state == RECORD_DEAD)
        return CHUNK_MISSING;
    if (header.state != RECORD_LIVE || !checksum_hashes_fit(read->hashes, hashes_bytes, read->row.chunk_hash) ||
        !checksum_blocks_fit(read->data, read->size, read->hashes + read->start / BLOCK_BYTES * BLOCK_HASH_BYTES))
        return CHUNK_CORRUPT;
    read->ino = header.ino;
    read->file_offset = header.file_offset;
    visit->gets++;
    return OK;
}

static enum code read_verified(struct visit *visit, struct blocks *read, bool may_be_direct)
{
    enum code code = fill(visit, read, may_be_direct);

    return code ? code : verify(visit, read, visit->head);
}

/* A record that is deleted or moved while it is read looks damaged. Then a second read finds its header dead, or its
 * row has changed. The second also succeeds where the filesystem has refused a direct read. */
static enum code read_record(struct visit *visit, struct blocks *read, bool may_be_direct)
{
    enum code code = read_verified(visit, read, may_be_direct), now;
    struct row row;

    if (!code)
        return OK;
    close_segment(visit);
    if (!(code = read_verified(visit, read, false)))
        return OK;
    if ((now = look_up(visit, read->range.chunk, &row, false)) || memcmp(&row, &read->row, sizeof row))
        return now ? now : DECLINED;
    if (code != CHUNK_MISSING)
        disk_note_suspect(visit->disk, read->range);
    return code;
}

static enum code get(struct visit *visit, struct blocks *read)
{
    const struct range *range = &read->range;
    enum code code = look_up(visit, range->chunk, &read->row, true);

    if (code)
        return code;
    if (!range->length || range->offset > read->row.chunk_bytes ||
        range->length > read->row.chunk_bytes - range->offset)
        return BAD_MESSAGE;
    read->start = range->offset / BLOCK_BYTES * BLOCK_BYTES;
    read->size = MIN(roundup(range->offset + range->length, BLOCK_BYTES), read->row.chunk_bytes) - read->start;
    return range->length > GET_BYTES_MAX ? DECLINED : read_record(visit, read, true);
}

/* In huge pages, because a disk needs an entry of its scatter list for each contiguous piece of a direct read. */
static unsigned char *data_buffer(struct record_buffers *buffers)
{
    if (!buffers->data) {
        buffers->data = buffers->for_data + -(uintptr_t)buffers->for_data % HUGE_PAGE_BYTES;
        madvise(buffers->data, GET_BYTES_MAX, MADV_HUGEPAGE);
    }
    return buffers->data;
}

bool records_get(struct disk *disk, struct blocks *read, struct record_buffers *buffers)
{
    struct visit visit;

    if (!begin(&visit, disk, buffers))
        return false;
    read->data = data_buffer(buffers);
    read->hashes = buffers->hashes;
    read->code = get(&visit, read);
    end(&visit);
    return true;
}

static int by_place(const void *one, const void *other)
{
    const struct row *a = &(*(struct blocks *const *)one)->row, *b = &(*(struct blocks *const *)other)->row;

    if (a->segment != b->segment)
        return a->segment < b->segment ? -1 : 1;
    return (a->position > b->position) - (a->position < b->position);
}

/* Where the head of one of many records is read to. */
static unsigned char *head_of(const struct blocks *read)
{
    return read->data - head_bytes(&read->row);
}

/* Reads those records that should bypass the page cache, all at once. At most DIRECT_READS_MAX. */
static void fill_directly(struct visit *visit, struct blocks *const *sorted, size_t count)
{
    int64_t began_ns = note_progress(visit), took_ns;
    struct direct_reads direct;
    uint64_t bytes = 0;

    if (!direct_reads_begin(&direct))
        return;
    for (size_t at = 0; at < count; at++) {
        struct blocks *read = sorted[at];

        if (read->row.segment != visit->segment)
            direct_reads_submit(&direct, visit->fd);
        if (open_segment(visit, read->row.segment) && should_be_direct(visit, read) && set_direct(visit, true)) {
            direct_reads_add(&direct, head_of(read), record_bytes(&read->row), read->row.position, &read->is_filled);
            bytes += read->size;
        }
    }
    if (!bytes)
        return;
    direct_reads_submit(&direct, visit->fd);
    direct_reads_wait(&direct);
    took_ns = note_progress(visit) - began_ns;
    disk_note_read(visit->disk, took_ns, false); /* one that has failed is repeated, and counts then */
    caching_note(&visit->disk->caching, bytes, took_ns);
}

/* Lets the disk work on all at once, and on neighbours in one piece. */
static void announce(struct visit *visit, struct blocks *const *sorted, size_t count)
{
    for (size_t at = 0; at < count;) {
        const struct row *first = &sorted[at]->row;
        uint64_t stop = first->position;

        for (; at < count && sorted[at]->row.segment == first->segment && sorted[at]->row.position == stop; at++)
            stop += record_bytes(&sorted[at]->row);
        if (open_segment(visit, first->segment))
            posix_fadvise(visit->fd, (off_t)first->position, (off_t)(stop - first->position), POSIX_FADV_WILLNEED);
        note_progress(visit);
    }
}

/* Changes ``sorted``. */
static void read_records(struct visit *visit, struct blocks **sorted, size_t count)
{
    size_t left = 0;

    for (size_t at = 0; at < count; at += DIRECT_READS_MAX)
        fill_directly(visit, sorted + at, MIN(count - at, DIRECT_READS_MAX));
    for (size_t at = 0; at < count; at++)
        if (!sorted[at]->is_filled || verify(visit, sorted[at], head_of(sorted[at])))
            sorted[left++] = sorted[at];
    if (left > 1)
        announce(visit, sorted, left);
    for (size_t at = 0; at < left; at++)
        sorted[at]->code = read_record(visit, sorted[at], false);
}

bool records_get_many(struct disk *disk, struct blocks *reads, size_t count, struct record_buffers *buffers)
{
    struct lookup lookups[GET_MANY_CHUNKS_MAX];
    struct blocks *sorted[GET_MANY_CHUNKS_MAX];
    size_t found = 0, data_bytes = 0, hashes_bytes = 0;
    unsigned char *record = data_buffer(buffers);
    struct visit visit;

    if (!begin(&visit, disk, buffers))
        return false;
    for (size_t at = 0; at < count; at++)
        lookups[at].chunk = reads[at].range.chunk;
    lookup_rows(disk, lookups, count, true);
    note_progress(&visit);
    for (struct blocks *read = reads; read < reads + count; read++) {
        read->code = take_row(&lookups[read - reads], &read->row);
        if (!read->code && read->row.chunk_bytes > MIN(GET_MANY_CHUNK_BYTES_MAX, GET_MANY_BYTES_MAX - data_bytes))
            read->code = BAD_MESSAGE;
        if (read->code)
            continue;
        read->is_exact = read->is_filled = false;
        read->start = read->range.offset = 0;
        read->size = read->range.length = read->row.chunk_bytes;
        read->data = record + head_bytes(&read->row);
        record += record_bytes(&read->row);
        read->hashes = buffers->hashes + hashes_bytes;
        data_bytes += read->size;
        hashes_bytes += checksum_hashes_bytes(read->size);
        sorted[found++] = read;
    }
    qsort(sorted, found, sizeof *sorted, by_place);
    read_records(&visit, sorted, found);
    end(&visit);
    return true;
}
