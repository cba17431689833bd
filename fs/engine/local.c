/*
 * Reads runs from the segments of a chunkserver on this machine (chunkserver/client/local_reads.py). Locations are
 * neither trusted nor recalled: a record that was moved, deleted or damaged has wrong hashes, and is then requested
 * from the server.
 */
#include "engine.h"

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define POSITION_MAX ((uint64_t)1 << 62)
#define HANGING_AVOID_MS 60000

/* Chunks of a file have consecutive numbers, so they do not displace each other. */
static struct location *slot_of(struct engine *engine, uint64_t chunk, uint32_t target)
{
    return &engine->locations[(chunk + target * 4099u) % LOCATIONS];
}

static struct location *location_of(struct engine *engine, const struct run *run)
{
    struct location *location = engine->locations ? slot_of(engine, run->at.chunk, run->target) : NULL;

    return location && location->chunk == run->at.chunk && location->target == run->target ? location : NULL;
}

static struct segment *segment_of(struct engine *engine, const struct location *location)
{
    for (struct segment *segment = engine->segments; location && segment < engine->segments + SEGMENTS_MAX; segment++)
        if (segment->is_offered && segment->key == location->segment)
            return segment;
    return NULL;
}

bool local_has(struct engine *engine, const struct run *run)
{
    return segment_of(engine, location_of(engine, run)) != NULL;
}

void local_set_location(struct engine *engine, const struct location *location)
{
    struct location *slot;

    if (location->position > POSITION_MAX || location->data_offset > BLOCK_BYTES ||
        (!engine->locations && !(engine->locations = calloc(LOCATIONS, sizeof *slot))))
        return;
    slot = slot_of(engine, location->chunk, location->target);
    free(slot->hashes);
    *slot = *location;
}

void local_add_segment(struct engine *engine, uint64_t key, int fd)
{
    for (struct segment *segment = engine->segments; segment < engine->segments + SEGMENTS_MAX; segment++) {
        if (!segment->users) {
            if (!engine->is_closed && (fd = fcntl(fd, F_DUPFD_CLOEXEC, 0)) >= 0)
                *segment = (struct segment){key, fd, 1, true};
            return;
        }
    }
}

/* Python still has the files open, so no close here waits for a disk. */
void local_recall_segments(struct engine *engine)
{
    for (struct segment *segment = engine->segments; segment < engine->segments + SEGMENTS_MAX; segment++) {
        if (segment->is_offered && !--segment->users)
            close(segment->fd);
        segment->is_offered = false;
    }
}

/* A record is padded to whole pages, which a direct read needs. */
static bool read_pages(int fd, void *buffer, size_t size, uint64_t position)
{
    return pread(fd, buffer, round_up(size, PAGE_BYTES), (off_t)position) >= (ssize_t)size;
}

/* Without the lock. Reads ``hashes`` too, unless ``place`` says that they are there. */
static bool read_verified(int fd, const struct location *place, const struct range *at, unsigned char *hashes,
                          char *buffer)
{
    size_t hashes_bytes = checksum_hashes_bytes(at->chunk_bytes);

    if (place->hashes_bytes != hashes_bytes) {
        _Alignas(PAGE_BYTES) unsigned char head[BLOCK_BYTES];

        if (place->hashes_offset + hashes_bytes > place->data_offset ||
            !read_pages(fd, head, place->data_offset, place->position))
            return false;
        memcpy(hashes, head + place->hashes_offset, hashes_bytes);
    }
    return checksum_hashes_fit(hashes, hashes_bytes, at->hash) &&
           read_pages(fd, buffer, at->length, place->position + place->data_offset + at->offset) &&
           checksum_blocks_fit(buffer, at->length, hashes + checksum_hashes_bytes(at->offset));
}

static void end_read(struct engine *engine, struct run *run, char *data, const unsigned char *hashes)
{
    struct location *location = location_of(engine, run);
    size_t hashes_bytes = checksum_hashes_bytes(run->at.chunk_bytes);

    engine->counters[data ? LOCAL_READS : LOCAL_MISSES]++;
    /* A chunk that was read whole is located again: by then its server may want it read through the page cache. */
    if (location && (!data || run->at.length == run->at.chunk_bytes)) {
        location->chunk = 0;
    } else if (location && !location->hashes && (location->hashes = malloc(hashes_bytes))) {
        memcpy(location->hashes, hashes, hashes_bytes);
        location->hashes_bytes = (uint32_t)hashes_bytes;
    }
    if (data) {
        engine->counters[FETCHED_BYTES] += run->at.length;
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
    struct location *location = location_of(engine, run), place;
    struct segment *segment = segment_of(engine, location);
    char *buffer = segment ? buffer_take(engine, at.length) : NULL;
    unsigned char hashes[HASHES_BYTES_MAX];
    bool is_read;
    int fd;

    queue_remove(run);
    if (!buffer) {
        route(engine, run);
        return;
    }
    place = *location;
    if (place.hashes)
        memcpy(hashes, place.hashes, place.hashes_bytes);
    fd = segment->fd;
    segment->users++;
    worker->on_disk = run;
    worker->since_ms = stream_now_ms();
    engine_unlock(engine);
    is_read = read_verified(fd, &place, &at, hashes, buffer);
    engine_lock(engine);
    if (!worker->on_disk || !is_read)
        buffer_return(engine, buffer, at.length);
    if (worker->on_disk) {
        end_read(engine, run, is_read ? buffer : NULL, hashes);
    } else {
        engine->working++;
        engine->hanging--;
    }
    worker->on_disk = NULL;
    if (!--segment->users) { /* the last close of a removed file waits for the disk, and others work meanwhile */
        engine->working--;
        engine_unlock(engine);
        close(fd);
        engine_lock(engine);
        engine->working++;
    }
}

unsigned local_give_up(struct engine *engine, int64_t waited_ms)
{
    int64_t now_ms = stream_now_ms();
    unsigned count = 0;

    for (struct worker *worker = engine->workers; worker < engine->workers + WORKERS_MAX; worker++) {
        struct run *run = worker->on_disk;
        struct target *target;

        if (!run || now_ms - worker->since_ms < waited_ms)
            continue;
        if (!run->is_past_node_cache)
            engine->node_cache.avoid_until_ms = now_ms + HANGING_AVOID_MS;
        else if ((target = routes_target(engine, run->target)))
            target->remote_until_ms = now_ms + HANGING_AVOID_MS;
        worker->on_disk = NULL;
        engine->working--;
        engine->hanging++;
        route(engine, run);
        count++;
    }
    if (count)
        queue_reroute(engine, &engine->disks, 0);
    return count;
}
