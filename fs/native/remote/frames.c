#define _GNU_SOURCE
#include "remote/frames.h"

#include <endian.h>
#include <string.h>

#define MAGIC "\x89SHL"
#define FRAME_VERSION 1
#define METHOD_GET 201

enum { REQUEST = 2, REPLY = 3, ERROR = 4 };
/* The first bytes of msgpack's types. That of a short array has its length in the low four bits. */
enum { SMALL_UINT_MAX = 0x7f, SHORT_ARRAY = 0x90, BIN_8 = 0xc4, BIN_16 = 0xc5, UINT_8 = 0xcc, UINT_64 = 0xcf };

struct __attribute__((packed)) header { /* little-endian */
    char magic[4];
    uint8_t version, kind;
    uint16_t flags, method, status;
    uint64_t id;
    uint32_t control_bytes, payload_bytes, deadline_ms, checksum;
};

_Static_assert(sizeof(struct header) == HEADER_BYTES, "as on the wire");

static uint32_t checksum(const struct header *header)
{
    return htole32((uint32_t)hash_of(header, offsetof(struct header, checksum)));
}

static unsigned char *put_uint(unsigned char *at, uint64_t number)
{
    *at++ = UINT_64;
    number = htobe64(number);
    return mempcpy(at, &number, sizeof number);
}

size_t encode_get(unsigned char *frame, uint64_t id, uint32_t deadline_ms, const struct copy *copy, uint64_t offset,
                  uint64_t length)
{
    struct header header = {.version = FRAME_VERSION, .kind = REQUEST, .method = htole16(METHOD_GET), .id = htole64(id)};
    unsigned char *at = frame + HEADER_BYTES;

    *at++ = SHORT_ARRAY | 5;
    at = put_uint(at, copy->target);
    at = put_uint(at, copy->chunk);
    at = put_uint(at, offset);
    at = put_uint(at, length);
    *at++ = BIN_8;
    *at++ = (unsigned char)copy->permit_bytes;
    at = mempcpy(at, copy->permit, copy->permit_bytes);
    memcpy(header.magic, MAGIC, sizeof header.magic);
    header.control_bytes = htole32((uint32_t)(at - frame - HEADER_BYTES));
    header.deadline_ms = htole32(deadline_ms);
    header.checksum = checksum(&header);
    memcpy(frame, &header, sizeof header);
    return (size_t)(at - frame);
}

bool decode_answer(const unsigned char *bytes, struct answer *answer)
{
    struct header header;

    memcpy(&header, bytes, sizeof header);
    *answer = (struct answer){header.kind == ERROR, le64toh(header.id), le32toh(header.control_bytes),
                              le32toh(header.payload_bytes)};
    return !memcmp(header.magic, MAGIC, sizeof header.magic) && header.version == FRAME_VERSION && !header.flags &&
           header.checksum == checksum(&header) && (header.kind == REPLY || header.kind == ERROR) &&
           answer->control_bytes <= CONTROL_BYTES_MAX;
}

struct cursor {
    const unsigned char *at;
    size_t left;
};

/* A big-endian number of so many bytes. False: there are fewer. */
static bool take(struct cursor *cursor, size_t size, uint64_t *number)
{
    if (cursor->left < size)
        return false;
    cursor->left -= size;
    for (*number = 0; size; size--)
        *number = *number << 8 | *cursor->at++;
    return true;
}

static bool skip_uint(struct cursor *cursor)
{
    uint64_t type, number;

    return take(cursor, 1, &type) &&
           (type <= SMALL_UINT_MAX || (type >= UINT_8 && type <= UINT_64 && take(cursor, 1u << (type - UINT_8), &number)));
}

const unsigned char *decode_hashes(const unsigned char *control, size_t control_bytes, size_t hashes_bytes)
{
    struct cursor cursor = {control, control_bytes};
    uint64_t type, size;

    if (!take(&cursor, 1, &type) || type < (SHORT_ARRAY | 3) || type > (SHORT_ARRAY | 15))
        return NULL;
    if (!skip_uint(&cursor) || !skip_uint(&cursor)) /* the offset, and the size of the chunk */
        return NULL;
    if (!take(&cursor, 1, &type) || (type != BIN_8 && type != BIN_16) || !take(&cursor, type == BIN_8 ? 1 : 2, &size))
        return NULL;
    return size == hashes_bytes && size <= cursor.left ? cursor.at : NULL;
}
