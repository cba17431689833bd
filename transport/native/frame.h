/*
 * The header of a frame, as transport/wire/frame.py has it. No I/O.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "transport/native/constants.h"

/* Fields that do not apply to the kind are 0. */
struct frame {
    uint8_t kind;
    uint16_t method, status;
    uint64_t request_id;
    uint32_t control_bytes, payload_bytes, deadline_ms;
};

void frame_encode(unsigned char bytes[FRAME_HEADER_BYTES], const struct frame *frame);

/* False: it is damaged, of an unknown version or kind, or announces more than the limits above. */
bool frame_decode(const unsigned char bytes[FRAME_HEADER_BYTES], struct frame *frame);
