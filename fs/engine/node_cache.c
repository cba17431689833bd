/*
 * Looks for runs in the node's cache, and fills it (docs/internals/read_path.md, "The node's cache").
 *
 * A miss is fetched from a chunkserver as any run. A *keep* waits for it, and for the rest of the part that its file
 * holds. A worker then writes that file, in room that the cache server has granted. No read waits for a keep, and
 * those for which there is no room or memory are skipped. Only if the server has to fetch for a group of caches does a
 * miss wait for Python, which asks it.
 */
#include "engine.h"

#include <stdlib.h>

#define PIECES_MAX (CACHE_PART_BYTES / BLOCK_BYTES + 1) /* a run for each block, and the hashes */

/* --- misses ------------------------------------------------------------------------------------------------------- */

static bool is_being_kept(const struct node_cache *cache, const struct range *part)
{
    const struct keep *keep;

    LIST_FOREACH (keep, &cache->keeps, in_cache)
        if (keep->part.chunk == part->chunk && keep->part.fragment == part->fragment &&
            keep->part.offset == part->offset)
            return true;
    return false;
}

/* Keeps hold the bytes of their runs. There may be as many as readahead needs, and a quarter of the engine's cache may
 * wait for a slow disk. */
static bool has_memory_for_keep(const struct engine *engine)
{
    const struct node_cache *cache = &engine->node_cache;
    size_t quarter = engine->api.cache_bytes / 4;

    return cache->ready_bytes + cache->writing_bytes <= quarter &&
           cache->waiting_bytes + cache->writing_bytes <= 3 * quarter + engine->extra_bytes;
}

/* The run that has missed is still pending, so the keep's request is too. */
static void begin_keep(struct engine *engine, const struct range *part)
{
    struct node_cache *cache = &engine->node_cache;
    size_t file_bytes = round_up(part->length + checksum_hashes_bytes(part->chunk_bytes), PAGE_BYTES);
    struct request *request;
    struct keep *keep;

    if (!cache->expects_room && cache->waiting_bytes + file_bytes > cache->room_bytes)
        return;
    if (!has_memory_for_keep(engine) || !(keep = malloc(sizeof *keep))) {
        engine->counters[COUNTER_NODE_CACHE_SKIPPED_BYTES] += part->length;
        return;
    }
    if (!(request = request_begin(engine, part, 1, FOR_NODE_CACHE, NULL))) {
        free(keep);
        return;
    }
    if (!request->pending) { /* there was no memory for its runs */
        request_free(engine, request);
        free(keep);
        return;
    }
    *keep = (struct keep){.part = *part, .file_bytes = file_bytes};
    request->context = keep;
    LIST_INSERT_HEAD(&cache->keeps, keep, in_cache);
    cache->waiting_bytes += file_bytes;
}

static void begin_keeps(struct engine *engine, const struct range *missed)
{
    for (size_t at = missed->offset; at < missed->offset + missed->length;) {
        struct place place = node_cache_place(missed, at);
        struct range part = *missed;

        part.offset = (uint32_t)place.start;
        part.length = (uint32_t)(place.stop - place.start);
        /* A run that is the whole part shares it with no other. */
        if (place.length == part.length || !is_being_kept(&engine->node_cache, &part))
            begin_keep(engine, &part);
        at = place.stop;
    }
}

static void miss(struct engine *engine, struct run *run)
{
    struct node_cache *cache = &engine->node_cache;

    if (cache->asks_server) {
        queue_add(&cache->missed, run);
        engine_wake_python(engine);
    } else {
        if (run->is_indexed && node_cache_takes(cache))
            begin_keeps(engine, &run->at);
        run->is_past_node_cache = true;
        route(engine, run);
    }
    if (!cache->wants_room && (!cache->expects_room || cache->waiting_bytes + cache->low_bytes > cache->room_bytes)) {
        cache->wants_room = true;
        engine_wake_python(engine);
    }
}

/* Whether the run is for a small read. Small files share their blocks, which should stay in the page cache. */
static bool is_for_small_read(const struct run *run)
{
    const struct part *waiter = SLIST_FIRST(&run->waiters);

    return (waiter && run->at.length <= BLOCK_BYTES ? waiter->request->bytes : run->at.length) <= BLOCK_BYTES / 4;
}

void node_cache_fetch(struct engine *engine, struct worker *worker)
{
    struct run *run = queue_first(&engine->disks);
    struct range at = run->at; /* the run may be taken away, and freed */
    bool is_direct = engine->node_cache.is_direct && !is_for_small_read(run);
    char *data;

    queue_remove(run);
    worker_enter_disk(worker, run);
    data = node_cache_read(engine, engine->node_cache.directory, &at, is_direct);
    if (!worker_leave_disk(worker, data, at.length))
        return;
    if (data) {
        engine->counters[COUNTER_NODE_CACHE_BYTES] += at.length;
        cache_fill(engine, run, data, FETCHED);
    } else {
        miss(engine, run);
    }
}

void node_cache_answered(struct engine *engine, size_t slot, char *data)
{
    struct run *run = engine->node_cache.asked[slot];

    engine->node_cache.asked[slot] = NULL;
    run->is_past_node_cache = true;
    if (data) {
        engine->counters[COUNTER_NODE_CACHE_BYTES] += run->at.length;
        cache_fill(engine, run, data, FETCHED);
    } else {
        route(engine, run);
    }
}

void node_cache_end_misses(struct engine *engine)
{
    queue_reroute(engine, &engine->node_cache.missed, 0);
    for (size_t slot = 0; slot < ASKED_MAX; slot++)
        if (engine->node_cache.asked[slot])
            node_cache_answered(engine, slot, NULL);
}

/* --- writing ------------------------------------------------------------------------------------------------------ */

static struct request *take_ready(struct node_cache *cache)
{
    struct request *request = STAILQ_FIRST(&cache->ready);
    const struct keep *keep = request->context;

    STAILQ_REMOVE_HEAD(&cache->ready, in_list);
    cache->ready_bytes -= keep->file_bytes;
    cache->waiting_bytes -= keep->file_bytes;
    return request;
}

static void end_keep(struct engine *engine, struct request *request)
{
    struct keep *keep = request->context;

    LIST_REMOVE(keep, in_cache);
    free(keep);
    request_free(engine, request);
}

/* Lists the bytes of the request. False: some were not fetched. */
static bool gather(const struct request *request, struct iovec *pieces)
{
    size_t bytes = 0;

    assert(request->count < PIECES_MAX);
    for (size_t i = 0; i < request->count && request->parts[i].run->state == READY; i++) {
        const struct part *part = &request->parts[i];

        pieces[i] = (struct iovec){part->run->data + part->offset, part->length};
        bytes += part->length;
    }
    return bytes == request->bytes;
}

/* Without the lock. Each piece begins with a block. */
static void hash_blocks(const struct iovec *pieces, size_t count, unsigned char *hashes)
{
    for (const struct iovec *piece = pieces; piece < pieces + count; piece++) {
        checksum_block_hashes(piece->iov_base, piece->iov_len, hashes);
        hashes += checksum_hashes_bytes(piece->iov_len);
    }
}

/* Unlocks meanwhile. False: the file's bytes are not at hand. */
static bool write_file(struct engine *engine, const struct request *request)
{
    struct node_cache *cache = &engine->node_cache;
    const struct keep *keep = request->context;
    bool is_whole = keep->part.length == keep->part.chunk_bytes;
    unsigned char hashes[HASHES_BYTES_MAX];
    struct iovec pieces[PIECES_MAX];
    size_t old_bytes = 0;
    int failure;

    if (!gather(request, pieces) || (!is_whole && !hash_lists_get_all(engine, &keep->part, hashes)))
        return false;
    pieces[request->count] = (struct iovec){hashes, checksum_hashes_bytes(keep->part.chunk_bytes)};
    cache->room_bytes -= keep->file_bytes;
    cache->writing_bytes += keep->file_bytes;
    engine->workers.keeping++;
    engine_unlock(engine);
    if (is_whole)
        hash_blocks(pieces, request->count, hashes);
    failure = node_cache_write(cache->directory, &keep->part, pieces, request->count + 1, &old_bytes);
    engine_lock(engine);
    engine->workers.keeping--;
    cache->writing_bytes -= keep->file_bytes;
    if (failure) {
        cache->kept.failure = failure;
        cache->room_bytes = 0;
        cache->expects_room = false;
        cache->wants_room = true;
        engine_wake_python(engine);
    } else {
        cache->kept.folder_bytes[keep->part.hash[0]] += keep->file_bytes - smaller(old_bytes, keep->file_bytes);
        cache->kept.data_bytes += keep->part.length;
        engine->counters[COUNTER_NODE_CACHE_WRITTEN_BYTES] += keep->part.length;
    }
    return true;
}

void node_cache_keep(struct engine *engine)
{
    unsigned count = engine->workers.count;
    struct request *request;
    const struct keep *keep;

    if (!workers_have_other(&engine->workers)) {
        workers_reserve(engine);
        if (engine->workers.count > count || !workers_can_keep(engine))
            return; /* the caller looks again */
    }
    request = take_ready(&engine->node_cache);
    keep = request->context;
    if (keep->file_bytes <= engine->node_cache.room_bytes &&
        !(workers_have_other(&engine->workers) && write_file(engine, request)))
        engine->counters[COUNTER_NODE_CACHE_SKIPPED_BYTES] += keep->part.length;
    end_keep(engine, request);
}

void node_cache_drop_keeps(struct engine *engine)
{
    while (!STAILQ_EMPTY(&engine->node_cache.ready))
        end_keep(engine, take_ready(&engine->node_cache));
}
