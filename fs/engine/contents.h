/*
 * Where the bytes of a file are, also those to read ahead. The mount's extension is compiled with this, too. The caller
 * protects the streams.
 */
#pragma once

#include "api.h"

#define RANGES_MAX 32 /* ranges of one READ; Python joins more */

/* The bytes [offset, end) of a file. EXTENT of fs/engine/interface.py has the same layout. */
struct extent {
    uint64_t offset, end;
    struct range range; /* chunk 0: only Python has these bytes, as for a hole */
};

struct contents {
    uint64_t size;
    struct extent *extents; /* in order, without overlaps; parts of the file may be missing */
    size_t count;
};

struct ranges {
    size_t count;
    size_t room_bytes; /* of ranges to prefetch: what the cache must hold; 0: no more than usual */
    struct range at[4 * RANGES_MAX];
};

enum coverage {
    IN_CHUNKS,
    ONLY_IN_PYTHON,
    NOT_OFFERED
};

/* Whether ``bytes`` are extents as struct contents wants them. */
bool extents_are_valid(const void *bytes, size_t size);

/* The index of the first extent that ends after the offset. */
size_t contents_search(const struct contents *file, uint64_t offset);

/* Appends the bytes [offset, end), as far as it can. There must be room for RANGES_MAX. */
enum coverage contents_ranges(const struct contents *file, uint64_t offset, uint64_t end, struct ranges *ranges);

/* A read of [offset, end), as readahead sees it. */
struct reading contents_reading(const struct contents *file, const struct engine_api *engine, uint64_t node,
                                uint64_t offset, uint64_t end);

/* Records the read, and appends what to prefetch. Returns whether that was all, and there is room for more. */
bool contents_read_ahead(const struct contents *file, const struct engine_api *engine, struct streams *streams,
                         const struct reading *read, struct ranges *ahead);

/* Has the engine, if there is one, fetch them into its cache. This is a hint. Not under the streams' lock. */
void ranges_prefetch(const struct ranges *ranges, struct engine_api *engine);
