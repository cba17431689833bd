/*
 * Reads and writes the part of msgpack that requests for chunks use. Nothing is allocated, and nothing recurses.
 *
 * A failure sticks: after it each call does nothing and returns 0, so a caller checks ``failed`` once, before it uses a
 * value. A message is an array of its fields. Trailing fields may be missing, and a later release may add some: skip
 * those.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define PACKED_UINT_BYTES_MAX 9
#define PACKED_LENGTH_BYTES_MAX 5 /* before the items of an array, or before bytes */

/* Begin with {.at = bytes, .left = size}. */
struct unpacker {
    const unsigned char *at;
    size_t left;
    bool failed; /* a value was of another type, or cut short */
};

uint64_t unpack_uint(struct unpacker *from);
/* Takes a value of any type. */
bool unpack_is_true(struct unpacker *from);
/* The number of items that follow, which is at most ``left``. */
size_t unpack_array(struct unpacker *from);
/* Points into the input. */
const unsigned char *unpack_bytes(struct unpacker *from, size_t *size);
/* Skips values of any type, with all that they contain. */
void unpack_skip(struct unpacker *from, size_t count);

/* Begin with {.at = buffer, .left = capacity}. */
struct packer {
    unsigned char *at;
    size_t left;
    bool failed; /* a value did not fit */
};

void pack_uint(struct packer *to, uint64_t number);
void pack_bool(struct packer *to, bool is_true);
void pack_empty_text(struct packer *to);
void pack_array(struct packer *to, uint32_t count);
void pack_bytes(struct packer *to, const void *bytes, uint32_t size);
