#include "transport/native/frame.h"

#include <endian.h>
#include <string.h>

#include "transport/native/checksum.h"

struct __attribute__((packed)) header { /* little-endian */
    char magic[sizeof FRAME_MAGIC - 1];
    uint8_t version, kind;
    uint16_t flags, method, status;
    uint64_t request_id;
    uint32_t control_bytes, payload_bytes, deadline_ms, checksum;
};

_Static_assert(sizeof(struct header) == FRAME_HEADER_BYTES, "as on the wire");

static uint32_t checksum(const struct header *header)
{
    return htole32((uint32_t)checksum_of(header, offsetof(struct header, checksum)));
}

void frame_encode(unsigned char bytes[FRAME_HEADER_BYTES], const struct frame *frame)
{
    struct header header = {
        .version = FRAME_VERSION,
        .kind = frame->kind,
        .method = htole16(frame->method),
        .status = htole16(frame->status),
        .request_id = htole64(frame->request_id),
        .control_bytes = htole32(frame->control_bytes),
        .payload_bytes = htole32(frame->payload_bytes),
        .deadline_ms = htole32(frame->deadline_ms),
    };

    memcpy(header.magic, FRAME_MAGIC, sizeof header.magic);
    header.checksum = checksum(&header);
    memcpy(bytes, &header, sizeof header);
}

bool frame_decode(const unsigned char bytes[FRAME_HEADER_BYTES], struct frame *frame)
{
    struct header header;

    memcpy(&header, bytes, sizeof header);
    *frame = (struct frame){
        .kind = header.kind,
        .method = le16toh(header.method),
        .status = le16toh(header.status),
        .request_id = le64toh(header.request_id),
        .control_bytes = le32toh(header.control_bytes),
        .payload_bytes = le32toh(header.payload_bytes),
        .deadline_ms = le32toh(header.deadline_ms),
    };
    if (memcmp(header.magic, FRAME_MAGIC, sizeof header.magic) || header.version != FRAME_VERSION || header.flags ||
        header.checksum != checksum(&header))
        return false;
    if (header.kind == FRAME_ERROR)
        return frame->status && !frame->payload_bytes && frame->control_bytes <= FRAME_ERROR_BYTES_MAX;
    return header.kind >= FRAME_HELLO && header.kind <= FRAME_NOTIFY &&
           frame->control_bytes <= FRAME_CONTROL_BYTES_MAX && frame->payload_bytes <= FRAME_PAYLOAD_BYTES_MAX;
}
