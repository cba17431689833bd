/*
 * The header of a frame, as transport/wire/frame.py has it. No I/O.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#define FRAME_HEADER_BYTES 36
#define FRAME_CONTROL_BYTES_MAX (1u << 20)
#define FRAME_PAYLOAD_BYTES_MAX ((64u << 20) + 65536)
#define FRAME_ERROR_BYTES_MAX 512 /* the text of an ERROR, which stands in place of its control bytes */

enum frame_kind {
    FRAME_HELLO = 1,
    FRAME_REQUEST,
    FRAME_REPLY,
    FRAME_ERROR,
    FRAME_NOTIFY
};

/* Fields that do not apply to the kind are 0. */
struct frame {
    enum frame_kind kind;
    uint16_t method, status;
    uint64_t request_id;
    uint32_t control_bytes, payload_bytes, deadline_ms;
};

void frame_encode(unsigned char header[FRAME_HEADER_BYTES], const struct frame *frame);

/* False: it is damaged, of an unknown version or kind, or announces more than the limits above. */
bool frame_decode(const unsigned char header[FRAME_HEADER_BYTES], struct frame *frame);
