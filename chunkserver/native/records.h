/*
 * Reads records, with the checks of chunkserver/store/reader.py: each byte is verified against the chunk's hash in the
 * index. No segment stays open between requests.
 */
#pragma once

#include "disk.h"
#include "transport/native/checksum.h"
#include "transport/native/constants.h"

#define HUGE_PAGE_BYTES (2u << 20)
#define GET_BYTES_MAX (8u << 20) /* a larger GET is declined */
#define EXACT_BYTES_MAX FUSE_IO_BYTES_MAX /* a longer range is sent in whole blocks */

/* The wire codes of base/errors.py. */
enum code {
    OK = 0,
    DEADLINE_EXCEEDED = CODE_DEADLINE_EXCEEDED,
    PROTOCOL_VIOLATION = CODE_PROTOCOL_VIOLATION,
    BAD_MESSAGE = CODE_BAD_MESSAGE,
    CHUNK_MISSING = CODE_CHUNK_MISSING,
    CHUNK_CORRUPT = CODE_CHUNK_CORRUPT,
    DECLINED = CODE_DECLINED,
};

/* One read. The caller sets ``range`` and ``is_exact``; the fields after ``code`` hold if that is OK. */
struct blocks {
    struct range range;
    bool is_exact; /* only the range will be sent */
    enum code code;
    struct row row;
    bool is_filled; /* of one of many: its record was read directly */
    uint64_t start, size; /* of the blocks around the range */
    uint64_t ino, file_offset;
    unsigned char range_hash[EXACT_BYTES_MAX / BLOCK_BYTES * BLOCK_HASH_BYTES]; /* if ``is_exact`` */
    unsigned char *data, *hashes; /* in the buffers; the hashes are those of the whole chunk */
};

static inline unsigned char *blocks_range(const struct blocks *read)
{
    return read->data + (read->range.offset - read->start);
}

struct record_buffers {
    _Alignas(RECORD_ALIGN_BYTES) unsigned char head[RECORD_ALIGN_BYTES + HASHES_BYTES_MAX];
    unsigned char hashes[HASHES_BYTES_MAX];
    unsigned char *data; /* in ``for_data``; NULL at first */
    unsigned char for_data[HUGE_PAGE_BYTES + GET_BYTES_MAX + BLOCK_BYTES];
};

/* Both return false if the disk admits no visit. */
bool records_get(struct disk *disk, struct blocks *read, struct record_buffers *buffers);
/* Whole chunks: of ``range`` only the chunk counts. */
bool records_get_many(struct disk *disk, struct blocks *reads, size_t count, struct record_buffers *buffers);
