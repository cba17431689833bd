#include "transport/native/msgpack.h"

#include <string.h>

/* First bytes. Where a type has several widths, each is twice that before it. FIX types have their length in the low
 * bits. */
enum {
    FIX_MAP = 0x80,
    FIX_ARRAY = 0x90,
    FIX_STR = 0xa0,
    NIL = 0xc0,
    UNUSED = 0xc1,
    FALSE = 0xc2,
    TRUE = 0xc3,
    BIN_8 = 0xc4,
    EXT_8 = 0xc7,
    FLOAT_32 = 0xca,
    UINT_8 = 0xcc,
    INT_8 = 0xd0,
    FIX_EXT_1 = 0xd4,
    STR_8 = 0xd9,
    ARRAY_16 = 0xdc,
    MAP_16 = 0xde,
    FIX_NEGATIVE = 0xe0,
};

static uint64_t fail(struct unpacker *from)
{
    from->failed = true;
    from->left = 0;
    return 0;
}

static const unsigned char *take(struct unpacker *from, uint64_t size)
{
    if (from->failed || size > from->left) {
        fail(from);
        return NULL;
    }
    from->left -= size;
    from->at += size;
    return from->at - size;
}

static inline uint64_t take_number(struct unpacker *from, size_t size)
{
    const unsigned char *bytes = take(from, size);
    uint64_t number = 0;

    while (bytes && size--)
        number = number << 8 | *bytes++;
    return number;
}

uint64_t unpack_uint(struct unpacker *from)
{
    unsigned type = take_number(from, 1);

    if (type < FIX_MAP)
        return type;
    return type >= UINT_8 && type < INT_8 ? take_number(from, 1u << (type - UINT_8)) : fail(from);
}

size_t unpack_array(struct unpacker *from)
{
    unsigned type = take_number(from, 1);
    uint64_t count = UINT64_MAX;

    if (type >= FIX_ARRAY && type < FIX_STR)
        count = type - FIX_ARRAY;
    else if (type >= ARRAY_16 && type < MAP_16)
        count = take_number(from, 2u << (type - ARRAY_16));
    return count <= from->left ? count : fail(from);
}

const unsigned char *unpack_bytes(struct unpacker *from, size_t *size)
{
    unsigned type = take_number(from, 1);
    uint64_t length = type >= BIN_8 && type < EXT_8 ? take_number(from, 1u << (type - BIN_8)) : fail(from);
    const unsigned char *bytes = take(from, length);

    *size = bytes ? length : 0;
    return bytes;
}

/* Skips a value without its items. Returns how many it has. */
static uint64_t skip_one(struct unpacker *from)
{
    unsigned type = take_number(from, 1);

    switch (type) {
    case FIX_MAP ... FIX_ARRAY - 1:
        return 2 * (type - FIX_MAP);
    case FIX_ARRAY ... FIX_STR - 1:
        return type - FIX_ARRAY;
    case ARRAY_16 ... MAP_16 - 1:
        return take_number(from, 2u << (type - ARRAY_16));
    case MAP_16 ... FIX_NEGATIVE - 1:
        return 2 * take_number(from, 2u << (type - MAP_16));
    case UNUSED:
        return fail(from);
    case FIX_STR ... NIL - 1:
        take(from, type - FIX_STR);
        break;
    case BIN_8 ... EXT_8 - 1:
        take(from, take_number(from, 1u << (type - BIN_8)));
        break;
    case EXT_8 ... FLOAT_32 - 1:
        take(from, 1 + take_number(from, 1u << (type - EXT_8)));
        break;
    case FLOAT_32 ... UINT_8 - 1:
        take(from, 4u << (type - FLOAT_32));
        break;
    case UINT_8 ... FIX_EXT_1 - 1:
        take(from, 1u << (type - UINT_8) % 4);
        break;
    case FIX_EXT_1 ... STR_8 - 1:
        take(from, 1 + (1u << (type - FIX_EXT_1)));
        break;
    case STR_8 ... ARRAY_16 - 1:
        take(from, take_number(from, 1u << (type - STR_8)));
        break;
    default: /* the first byte is the whole value */
        break;
    }
    return 0;
}

void unpack_skip(struct unpacker *from, size_t count)
{
    for (uint64_t due = count; due && !from->failed; due--)
        due += due <= from->left ? skip_one(from) : fail(from);
}

bool unpack_is_true(struct unpacker *from)
{
    bool is_true = !from->failed && from->left && *from->at == TRUE;

    unpack_skip(from, 1);
    return is_true;
}

static void put(struct packer *to, const void *bytes, size_t size)
{
    to->failed |= size > to->left;
    if (to->failed || !size)
        return;
    memcpy(to->at, bytes, size);
    to->at += size;
    to->left -= size;
}

/* The number in the narrowest width that holds it. ``type`` is the one with ``width`` bytes. */
static inline void put_number(struct packer *to, unsigned type, size_t width, uint64_t number)
{
    for (; width < sizeof number && number >> 8 * width; width *= 2)
        type++;
    to->failed |= width >= to->left;
    if (to->failed)
        return;
    unsigned char *at = to->at;

    to->at += 1 + width;
    to->left -= 1 + width;
    *at = type;
    for (; width; width--, number >>= 8)
        at[width] = number & 0xff;
}

void pack_uint(struct packer *to, uint64_t number)
{
    if (number < FIX_MAP)
        put(to, &(unsigned char){number}, 1);
    else
        put_number(to, UINT_8, 1, number);
}

void pack_bool(struct packer *to, bool is_true)
{
    put(to, &(unsigned char){is_true ? TRUE : FALSE}, 1);
}

void pack_empty_text(struct packer *to)
{
    put(to, &(unsigned char){FIX_STR}, 1);
}

void pack_array(struct packer *to, uint32_t count)
{
    if (count < FIX_STR - FIX_ARRAY)
        put(to, &(unsigned char){FIX_ARRAY + count}, 1);
    else
        put_number(to, ARRAY_16, 2, count);
}

void pack_bytes(struct packer *to, const void *bytes, uint32_t size)
{
    put_number(to, BIN_8, 1, size);
    put(to, bytes, size);
}
