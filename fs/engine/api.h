/*
 * What the read engine offers to other native code. The mount's extension gets it from Engine.capsule().
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/uio.h>

#include "fs/engine/readahead.h"
#include "transport/native/checksum.h"

#define ENGINE_CAPSULE "shoalfs.fs.engine"
#define ENGINE_PARTS_MAX 64 /* buffers of one answer */

/* Bytes of a chunk, or of one of its fragments. RANGE of fs/engine/interface.py has the same layout. */
struct range {
    uint64_t chunk;
    uint32_t chunk_bytes; /* this and the hash are those of the fragment, if it is one */
    uint32_t offset, length;
    uint8_t fragment; /* its place plus one; 0: the whole chunk */
    uint8_t permit_bytes;
    unsigned char hash[CHUNK_HASH_BYTES];
    unsigned char permit[34];
};

_Static_assert(sizeof(struct range) == 72, "there is no padding");

/* Gets the verified bytes, which are valid until it returns; or no parts, if Python has to read them. Any thread calls
 * it. */
typedef void (*engine_answer)(void *context, const struct iovec *parts, size_t count);

/* No function waits for a disk or a server. */
struct engine_api {
    /* Calls ``answer`` exactly once, possibly before it returns. False: it never will, because only Python can read
     * these. ``ahead``: the range that the caller is about to prefetch, or NULL. ``is_direct``: the kernel will not
     * cache the bytes. */
    bool (*read)(struct engine_api *engine, const struct range *ranges, size_t count, const struct range *ahead,
                 bool is_direct, engine_answer answer, void *context);
    /* Fetches into the cache, after all that programs wait for. This is a hint. */
    void (*prefetch)(struct engine_api *engine, const struct range *ranges, size_t count);
    /* Lets the cache hold so much for a while, as far as ``extra_bytes_max`` allows. */
    void (*make_room)(struct engine_api *engine, size_t bytes);
    struct advice (*advise)(struct streams *streams, const struct reading *read); /* readahead_advise() */
    size_t cache_bytes;
    _Atomic size_t ahead_bytes; /* the readahead, of all streams together, that keeps the servers busy */
    _Atomic size_t servers;
    _Atomic size_t extra_bytes_max; /* bytes by which the cache may grow for the readahead of large chunks */
};

/* What ``ahead_bytes`` has to be for chunks like this one; 0 if they are small, or all on one server. It spans about
 * one chunk for each server. A fragment has no other copy that would even out the load, so it takes several. */
static inline size_t engine_wide_bytes(const struct engine_api *engine, const struct range *of)
{
    size_t usual = of->fragment ? CHUNK_BYTES_DEFAULT / 2 : CHUNK_BYTES_DEFAULT, servers = engine->servers;
    size_t bytes, bytes_max = (engine->cache_bytes + engine->extra_bytes_max) / 2;

    if (of->chunk_bytes <= usual || servers < 2)
        return 0;
    bytes = engine->ahead_bytes + (servers - 1) * of->chunk_bytes * (of->fragment ? 3 : 1);
    return bytes < bytes_max ? bytes : bytes_max;
}
