#include "messages.h"

#include <assert.h>
#include <string.h>

#include "permits.h"
#include "transport/native/msgpack.h"

#define EXACT_FIELDS 10 /* of a GET, up to ``may_be_exact``. The next is ``known_hash`` */

/* NULL: they have another size. */
static const unsigned char *unpack_sized(struct unpacker *from, size_t wanted)
{
    size_t size;
    const unsigned char *bytes = unpack_bytes(from, &size);

    return size == wanted ? bytes : NULL;
}

/* Both return how many fields they have read. */
static size_t decode_get(struct request *request, struct unpacker *from, size_t fields)
{
    struct range *range = &request->reads->range;
    bool may_be_exact;

    request->count = 1;
    request->target = unpack_uint(from);
    range->chunk = unpack_uint(from);
    range->offset = unpack_uint(from);
    range->length = unpack_uint(from);
    request->permits[0] = fields > 4 ? unpack_sized(from, PERMIT_BYTES) : NULL;
    request->reads->is_exact = false;
    request->known_hash = NULL;
    if (fields < EXACT_FIELDS)
        return 4 + (fields > 4);
    unpack_skip(from, EXACT_FIELDS - 6);
    may_be_exact = unpack_is_true(from);
    request->reads->is_exact = may_be_exact && range->length <= EXACT_BYTES_MAX;
    if (fields == EXACT_FIELDS || may_be_exact != request->reads->is_exact)
        return EXACT_FIELDS;
    request->known_hash = unpack_sized(from, CHUNK_HASH_BYTES);
    return EXACT_FIELDS + 1;
}

static size_t decode_get_many(struct request *request, struct unpacker *from, size_t fields)
{
    size_t permits;

    request->target = unpack_uint(from);
    request->count = unpack_array(from);
    if (request->count > GET_MANY_CHUNKS_MAX)
        request->count = 0;
    for (size_t at = 0; at < request->count; at++)
        request->reads[at].range.chunk = unpack_uint(from);
    permits = fields > 2 ? unpack_array(from) : 0;
    for (size_t at = 0; at < request->count; at++)
        request->permits[at] = at < permits ? unpack_sized(from, PERMIT_BYTES) : NULL;
    unpack_skip(from, permits > request->count ? permits - request->count : 0);
    return 2 + (fields > 2);
}

enum code request_decode(struct request *request)
{
    struct unpacker from = {.at = request->control, .left = request->frame.control_bytes};
    size_t fields = unpack_array(&from), known;

    if (request->frame.method != METHOD_GET && request->frame.method != METHOD_GET_MANY)
        return DECLINED;
    known = (request->frame.method == METHOD_GET ? decode_get : decode_get_many)(request, &from, fields);
    if (fields < known || !request->count)
        return BAD_MESSAGE;
    unpack_skip(&from, fields - known);
    return from.failed || from.left ? BAD_MESSAGE : OK;
}

static void pack_chunk_read(struct packer *to, const struct blocks *read, const unsigned char *known_hash)
{
    bool is_known = known_hash && !memcmp(known_hash, read->row.chunk_hash, CHUNK_HASH_BYTES);

    pack_array(to, 5 + read->is_exact);
    pack_uint(to, read->is_exact ? read->range.offset : read->start);
    pack_uint(to, read->row.chunk_bytes);
    pack_bytes(to, read->hashes, is_known ? 0 : checksum_hashes_bytes(read->row.chunk_bytes));
    pack_uint(to, read->ino);
    pack_uint(to, read->file_offset);
    if (read->is_exact)
        pack_bytes(to, read->range_hash, checksum_hashes_bytes(read->range.length));
}

static void pack_chunks_read(struct packer *to, const struct blocks *reads, size_t count)
{
    pack_array(to, 1);
    pack_array(to, count);
    for (const struct blocks *read = reads; read < reads + count; read++) {
        size_t chunk_bytes = read->code ? 0 : read->size;

        pack_array(to, 3);
        pack_uint(to, chunk_bytes);
        pack_bytes(to, read->hashes, checksum_hashes_bytes(chunk_bytes));
        pack_uint(to, read->code);
    }
}

static void begin(struct answer *answer, struct frame frame)
{
    answer->frame = frame;
    answer->count = 1;
    answer->parts[0] = (struct iovec){answer->head, FRAME_HEADER_BYTES + frame.control_bytes};
}

static void add_payload(struct answer *answer, unsigned char *data, size_t size)
{
    struct iovec *last = &answer->parts[answer->count - 1];

    answer->frame.payload_bytes += size;
    if (answer->count == 1 && size <= sizeof answer->head - last->iov_len)
        memcpy(answer->head + last->iov_len, data, size);
    else if (answer->count == 1 || (unsigned char *)last->iov_base + last->iov_len != data)
        *(last = &answer->parts[answer->count++]) = (struct iovec){data, 0};
    last->iov_len += size;
}

void answer_reply(struct answer *answer, const struct request *request)
{
    unsigned char *control = answer->head + FRAME_HEADER_BYTES;
    struct packer to = {.at = control, .left = sizeof answer->head - FRAME_HEADER_BYTES};

    if (request->frame.method == METHOD_GET)
        pack_chunk_read(&to, request->reads, request->known_hash);
    else
        pack_chunks_read(&to, request->reads, request->count);
    assert(!to.failed); /* HASHES_BYTES_MAX, and 11 bytes for each chunk */
    begin(answer, (struct frame){
                      .kind = FRAME_REPLY, .request_id = request->frame.request_id, .control_bytes = to.at - control});
    for (const struct blocks *read = request->reads; read < request->reads + request->count; read++)
        if (!read->code && read->is_exact)
            add_payload(answer, blocks_range(read), read->range.length);
        else if (!read->code)
            add_payload(answer, read->data, read->size);
    frame_encode(answer->head, &answer->frame);
}
