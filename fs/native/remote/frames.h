/*
 * The frames of one method, GET (docs/internals/transport.md; `GetChunk` and `ChunkRead` in chunkserver/client/messages.py). No I/O.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "read/hashes.h"

#define HEADER_BYTES 36
#define PERMIT_BYTES_MAX 64
#define GET_BYTES_MAX (HEADER_BYTES + 64 + PERMIT_BYTES_MAX)
#define CONTROL_BYTES_MAX (HASHES_BYTES_MAX + 1024) /* of an answer: the hashes, and fields that later releases add */

/* Identifies a chunk at a chunkserver. There is no padding. */
struct copy {
    uint64_t target, chunk, permit_bytes;
    unsigned char permit[PERMIT_BYTES_MAX];
};

/* The header of a REPLY, or of an ERROR. */
struct answer {
    bool is_error;
    uint64_t id;
    size_t control_bytes, payload_bytes;
};

/* Writes the request to ``frame``, which has GET_BYTES_MAX. Returns its size. */
size_t encode_get(unsigned char *frame, uint64_t id, uint32_t deadline_ms, const struct copy *copy, uint64_t offset,
                  uint64_t length);

/* False: it is damaged, of another kind of frame, or has more than CONTROL_BYTES_MAX. */
bool decode_answer(const unsigned char *header, struct answer *answer);

/* Where in the control bytes of a REPLY the block hashes are. NULL: it has none of that size. The reply's other fields
 * say nothing that the hashes do not prove. */
const unsigned char *decode_hashes(const unsigned char *control, size_t control_bytes, size_t hashes_bytes);
