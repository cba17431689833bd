/*
 * The header of a frame (docs/internals/transport.md). No I/O.
 *
 * Its checksum proves that the reader is at the beginning of a frame. It does not cover control and payload: between
 * hosts TLS does, and chunk data carry hashes of their own.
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

/* Why a frame is refused, for the peer and the log. */
struct violation {
    char text[120];
};

/* Writes the reason, and returns false. */
__attribute__((format(printf, 2, 3))) bool frame_refuse(struct violation *why, const char *format, ...);

bool frame_check_sizes(const struct frame *frame, struct violation *why);

/* False: it is damaged, of an unknown version or kind, or announces more than any frame of its kind may have. */
bool frame_parse(const unsigned char bytes[FRAME_HEADER_BYTES], struct frame *frame, struct violation *why);

/* The same for a connection that is for reads only, which has neither WAIT nor long replies. */
bool frame_decode(const unsigned char bytes[FRAME_HEADER_BYTES], struct frame *frame);
