#define _GNU_SOURCE
#include "read/pieces.h"

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define POSITION_MAX ((uint64_t)1 << 62)

enum { HASHES_UNKNOWN, HASHES_COPYING, HASHES_VERIFIED };

static uint64_t round_up(uint64_t bytes, uint64_t unit)
{
    return (bytes + unit - 1) / unit * unit;
}

static size_t hashes_bytes(const struct place *at)
{
    return round_up(at->chunk_bytes, BLOCK_BYTES) / BLOCK_BYTES * BLOCK_HASH_BYTES;
}

/* The position comes from a chunkserver, the rest from the metadata service. */
static bool is_possible(const struct place *at)
{
    if (at->chunk_bytes > CHUNK_BYTES_MAX || at->chunk_offset >= at->chunk_bytes || !at->length ||
        at->length > at->chunk_bytes - at->chunk_offset || at->offset > POSITION_MAX)
        return false;
    if (at->line)
        return at->copy.permit_bytes <= PERMIT_BYTES_MAX;
    return at->position <= POSITION_MAX && at->data_offset <= BLOCK_BYTES && at->hashes_offset <= at->data_offset &&
           hashes_bytes(at) <= at->data_offset - at->hashes_offset;
}

struct piece *piece_new(const struct place *at)
{
    struct piece *piece = is_possible(at) ? calloc(1, sizeof *piece + (at->line ? 0 : hashes_bytes(at))) : NULL;

    if (piece) {
        piece->at = *at;
        piece->users = 1;
    }
    return piece;
}

void piece_release(struct piece *piece)
{
    if (!--piece->users)
        free(piece);
}

struct segment *segment_new(int fd)
{
    struct segment *segment = malloc(sizeof *segment);

    if (!segment || (segment->fd = fcntl(fd, F_DUPFD_CLOEXEC, 0)) < 0) {
        free(segment);
        return NULL;
    }
    segment->users = 1;
    return segment;
}

void segment_release(struct segment *segment)
{
    if (!--segment->users) {
        close(segment->fd);
        free(segment);
    }
}

void source_use(struct source source)
{
    if (source.line)
        line_use(source.line);
    else
        source.segment->users++;
}

void source_release(struct source source)
{
    if (source.line)
        line_release(source.line);
    else
        segment_release(source.segment);
}

size_t piece_room(size_t length)
{
    return round_up(length, BLOCK_BYTES) + BLOCK_BYTES;
}

/* A record is padded to whole pages, which a direct read needs. */
static bool read_pages(const struct segment *segment, char *buffer, size_t size, uint64_t position)
{
    return pread(segment->fd, buffer, round_up(size, PAGE_BYTES), (off_t)position) >= (ssize_t)size;
}

/* The verified hashes of the chunk's blocks, in the piece or in ``spare``; NULL if the record's do not match. */
static const unsigned char *block_hashes(struct piece *piece, const struct segment *segment, char *buffer,
                                         unsigned char *spare)
{
    const struct place *at = &piece->at;
    int unknown = HASHES_UNKNOWN;

    if (piece->hashes_are == HASHES_VERIFIED)
        return piece->hashes;
    if (!read_pages(segment, buffer, at->data_offset, at->position))
        return NULL;
    memcpy(spare, buffer + at->hashes_offset, hashes_bytes(at));
    if (!hashes_fit(spare, hashes_bytes(at), at->chunk_hash))
        return NULL;
    if (atomic_compare_exchange_strong(&piece->hashes_are, &unknown, HASHES_COPYING)) {
        memcpy(piece->hashes, spare, hashes_bytes(at));
        piece->hashes_are = HASHES_VERIFIED;
    }
    return spare;
}

/* Both fill ``buffer`` with the blocks from ``start`` on, and return the chunk's verified hashes, or NULL. */

static const unsigned char *from_segment(struct piece *piece, const struct segment *segment, uint64_t start, size_t size,
                                         char *buffer, unsigned char *spare)
{
    const unsigned char *hashes = block_hashes(piece, segment, buffer, spare);

    return hashes && read_pages(segment, buffer, size, piece->at.position + piece->at.data_offset + start) ? hashes : NULL;
}

static const unsigned char *from_server(const struct place *at, struct line *line, uint64_t start, size_t size, char *buffer,
                                        unsigned char *spare)
{
    struct get get = {&at->copy, start, size, buffer, spare, 0};
    const unsigned char *hashes = line_get(line, &get) ? decode_hashes(spare, get.control_bytes, hashes_bytes(at)) : NULL;

    return hashes && hashes_fit(hashes, hashes_bytes(at), at->chunk_hash) ? hashes : NULL;
}

const char *piece_read(struct piece *piece, struct source source, uint64_t offset, size_t length, char *buffer)
{
    const struct place *at = &piece->at;
    unsigned char spare[CONTROL_BYTES_MAX];
    const unsigned char *hashes;
    uint64_t first = offset - at->offset + at->chunk_offset;
    uint64_t start = first / BLOCK_BYTES * BLOCK_BYTES, stop = round_up(first + length, BLOCK_BYTES);
    size_t size = (stop < at->chunk_bytes ? stop : at->chunk_bytes) - start;

    if (source.line)
        hashes = from_server(at, source.line, start, size, buffer, spare);
    else
        hashes = from_segment(piece, source.segment, start, size, buffer, spare);
    if (!hashes || !blocks_fit(buffer, size, hashes + start / BLOCK_BYTES * BLOCK_HASH_BYTES))
        return NULL;
    return buffer + (first - start);
}
