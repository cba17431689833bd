/*
 * Readahead for a file that is read in long pieces, in any order, as the tensors of a mapped model are. One piece is on
 * few servers, and nothing tells which is next. So the links of the others fetch the *gaps* between the pieces.
 *
 * That begins when the program has jumped back and forth, and has read a part of the span of its pieces that is not
 * tiny. It gets an advance of a few windows. Only if it also reads the neighbour of an earlier piece, and a larger part
 * of the span, is as much more fetched as it has read. Random reads of pages earn nothing, and neither does a rank that
 * goes through the file for its slice of each tensor.
 *
 * No lock, clock or I/O.
 */
#pragma once

#include "fs/engine/readahead.h"

#define GAP_FILES 8
#define GAP_UNIT_BYTES (256u << 10)
#define GAP_UNITS 32768 /* the gaps of a larger file would not fit into a cache */

/* What long streams have read of one file, in units. */
struct pieces {
    uint64_t node;
    uint64_t seen_total; /* ``read_bytes`` of the streams at the last read */
    uint32_t first, end; /* the span */
    uint32_t read_count, asked_count; /* the second without the readahead of streams */
    unsigned count; /* of the pieces */
    bool has_returned, has_met; /* a piece has begun far behind the end of the span; such a one has touched another */
    uint64_t read[GAP_UNITS / 64], asked[GAP_UNITS / 64]; /* a bit for each unit */
};

/* All zero at first. */
struct gaps {
    struct pieces files[GAP_FILES];
};

struct gap {
    uint64_t offset, end; /* equal: nothing is to be fetched */
    uint64_t room_bytes; /* what the cache must hold, with the gaps of other files */
};

/* Records a read that readahead_advise() has just seen, and returns the next bytes to fetch. ``room_bytes_max``: how
 * large the cache may become. */
struct gap gaps_advise(struct gaps *gaps, const struct streams *streams, const struct reading *read,
                       uint64_t room_bytes_max);
