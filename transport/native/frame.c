#include "transport/native/frame.h"

#include <endian.h>
#include <stdarg.h>
#include <stdio.h>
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

bool frame_refuse(struct violation *why, const char *format, ...)
{
    va_list values;

    va_start(values, format);
    (void)vsnprintf(why->text, sizeof why->text, format, values);
    va_end(values);
    return false;
}

bool frame_check_sizes(const struct frame *frame, struct violation *why)
{
    /* A reply is bounded by its method, too. */
    unsigned control_bytes_max = frame->kind == FRAME_REPLY ? FRAME_PAYLOAD_BYTES_MAX : FRAME_CONTROL_BYTES_MAX;

    if (frame->control_bytes > control_bytes_max)
        return frame_refuse(why, "%u control bytes; at most %u are allowed", frame->control_bytes, control_bytes_max);
    if (frame->payload_bytes > FRAME_PAYLOAD_BYTES_MAX)
        return frame_refuse(why, "%u payload bytes; at most %d are allowed", frame->payload_bytes,
                            FRAME_PAYLOAD_BYTES_MAX);
    return true;
}

bool frame_parse(const unsigned char bytes[FRAME_HEADER_BYTES], struct frame *frame, struct violation *why)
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
    if (memcmp(header.magic, FRAME_MAGIC, sizeof header.magic))
        return frame_refuse(why, "not a frame: it begins with %02x%02x%02x%02x", bytes[0], bytes[1], bytes[2],
                            bytes[3]);
    if (header.version != FRAME_VERSION)
        return frame_refuse(why, "frame version %d; this side speaks %d", header.version, FRAME_VERSION);
    if (header.checksum != checksum(&header))
        return frame_refuse(why, "a header does not match its checksum");
    if (header.kind < FRAME_HELLO || header.kind > FRAME_WAIT)
        return frame_refuse(why, "unknown kind of frame %d", header.kind);
    if (header.flags)
        return frame_refuse(why, "unknown flags %#x", le16toh(header.flags));
    if (header.kind == FRAME_ERROR &&
        (!frame->status || frame->payload_bytes || frame->control_bytes > FRAME_ERROR_BYTES_MAX))
        return frame_refuse(why, "a malformed error");
    if (header.kind == FRAME_WAIT && (frame->control_bytes || frame->payload_bytes))
        return frame_refuse(why, "a WAIT with a body");
    return frame_check_sizes(frame, why);
}

bool frame_decode(const unsigned char bytes[FRAME_HEADER_BYTES], struct frame *frame)
{
    struct violation why;

    return frame_parse(bytes, frame, &why) && frame->kind != FRAME_WAIT &&
           frame->control_bytes <= FRAME_CONTROL_BYTES_MAX;
}
