/*
 * Reads runs from the segments of a chunkserver on this machine (chunkserver/client/local_reads.py). Locations are
 * neither trusted nor recalled: a record that was moved, deleted or damaged has wrong hashes, and is then requested
 * from the server.
 */
#include "engine.h"

#include <fcntl.h>
#include <string.h>
#include <unistd.h>

#define HANGING_AVOID_MS 60000

void local_add_segment(struct engine *engine, uint64_t key, int fd)
{
    int copy = engine->is_closed ? -1 : fcntl(fd, F_DUPFD_CLOEXEC, 0);

    engine_lock(engine);
    for (size_t i = 0; copy >= 0 && i < SEGMENTS_MAX; i++) {
        if (!engine->segments[i].users) {
            engine->segments[i] = (struct segment){key, copy, 1, true};
            copy = -1;
        }
    }
    engine_unlock(engine);
    if (copy >= 0)
        close(copy);
}

/* Unlocks while it closes the file. */
static void segment_release(struct engine *engine, struct segment *segment)
{
    int fd = segment->fd;

    assert(segment->users);
    if (--segment->users)
        return;
    assert(!segment->is_offered);
    engine_unlock(engine);
    close(fd);
    engine_lock(engine);
}

/* Python still has the files open, so no close here waits for a disk. */
void local_recall_segments(struct engine *engine)
{
    for (struct segment *segment = engine->segments; segment < engine->segments + SEGMENTS_MAX; segment++) {
        if (segment->is_offered) {
            segment->is_offered = false;
            segment_release(engine, segment);
        }
    }
}

/* A record is padded to whole pages, which a direct read needs. */
static bool read_pages(int fd, void *buffer, size_t size, uint64_t position)
{
    return pread(fd, buffer, round_up(size, PAGE_BYTES), (off_t)position) >= (ssize_t)size;
}

/* Reads and verifies the block hashes of the whole chunk. This function and the next run without the lock. */
static bool read_hashes(int fd, const struct location *place, const struct range *at, unsigned char *hashes)
{
    size_t hashes_bytes = checksum_hashes_bytes(at->chunk_bytes);
    _Alignas(PAGE_BYTES) unsigned char head[BLOCK_BYTES];

    if (place->hashes_offset + hashes_bytes > place->data_offset ||
        !read_pages(fd, head, place->data_offset, place->position))
        return false;
    memcpy(hashes, head + place->hashes_offset, hashes_bytes);
    return checksum_hashes_fit(hashes, hashes_bytes, at->hash);
}

static bool read_blocks(int fd, const struct location *place, const struct range *at, const unsigned char *hashes,
                        char *buffer)
{
    return read_pages(fd, buffer, at->length, place->position + place->data_offset + at->offset) &&
           checksum_blocks_fit(buffer, at->length, hashes + checksum_hashes_bytes(at->offset));
}

/* ``new_hashes``: NULL if they were known. */
static void end_read(struct engine *engine, struct run *run, char *data, const unsigned char *new_hashes)
{
    struct location *location = locations_find(engine, run);

    engine->counters[data ? COUNTER_LOCAL_READS : COUNTER_LOCAL_READS_MISSED]++;
    /* A chunk that was read whole is located again: by then its server may want it read through the page cache. */
    if (location && (!data || run->at.length == run->at.chunk_bytes))
        location->chunk = 0;
    if (data && new_hashes)
        hash_lists_add(engine, &run->at, new_hashes);
    if (data) {
        engine->counters[COUNTER_FETCHED_BYTES] += run->at.length;
        cache_fill(engine, run, data, FETCHED);
    } else {
        run->local = NOT_LOCAL;
        route(engine, run);
    }
}

void local_fetch(struct engine *engine, struct worker *worker)
{
    struct run *run = queue_first(&engine->disks);
    struct range at = run->at; /* the run may be taken away, and freed */
    struct location *location = locations_find(engine, run), place;
    struct segment *segment = locations_segment(engine, location);
    char *buffer;
    unsigned char hashes[HASHES_BYTES_MAX];
    bool has_hashes, is_read;

    queue_remove(run);
    if (!segment) {
        route(engine, run);
        return;
    }
    place = *location;
    has_hashes = hash_lists_get(engine, &at, hashes + checksum_hashes_bytes(at.offset));
    segment->users++;
    worker_enter_disk(worker, run);
    buffer = buffer_take(&engine->buffers, at.length);
    is_read = buffer && (has_hashes || read_hashes(segment->fd, &place, &at, hashes)) &&
              read_blocks(segment->fd, &place, &at, hashes, buffer);
    if (!is_read) {
        buffer_return(&engine->buffers, buffer, at.length);
        buffer = NULL;
    }
    if (worker_leave_disk(worker, buffer, at.length))
        end_read(engine, run, buffer, has_hashes ? NULL : hashes);
    segment_release(engine,
                    segment); /* the last close of a removed file waits for the disk, so the fetch ends before */
}

unsigned local_give_up(struct engine *engine, int64_t waited_ms)
{
    int64_t now_ms = stream_now_ms();
    unsigned count = 0;

    for (size_t i = 0; i < engine->workers.count; i++) {
        struct worker *worker = &engine->workers.all[i];
        struct run *run = worker->on_disk;
        struct target *target;

        if (!run || now_ms - worker->since_ms < waited_ms)
            continue;
        if (!run->is_past_node_cache)
            engine->node_cache.avoid_until_ms = now_ms + HANGING_AVOID_MS;
        else if ((target = map_target(&engine->map, run->target)))
            target->remote_until_ms = now_ms + HANGING_AVOID_MS;
        worker_abandon(worker);
        route(engine, run);
        count++;
    }
    if (count)
        queue_reroute(engine, &engine->disks, 0);
    return count;
}
