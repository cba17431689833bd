/*
 * Reads runs from the files of the node's cache (chunkserver/client/node_cache.py). A miss is left to Python, which has
 * the cache server fetch its part of the chunk; while that server takes no misses, it goes to the chunkservers.
 */
#include "engine.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define CACHESTAT 451 /* the system call, since Linux 6.5 */

/* Blocks of a chunk that are in one file. */
struct place {
    size_t start, stop; /* the range of the file's part, in the chunk */
    size_t offset, length; /* the range of the blocks, in the file */
};

/* Where the cache keeps the range's bytes from ``offset`` on. The rule is that of part_bytes() in Python. */
static struct place place_of(const struct range *of, size_t offset)
{
    bool is_large_fragment = of->fragment && of->chunk_bytes > CACHE_PART_BYTES / 2;
    size_t share = round_up(of->chunk_bytes, CACHE_FRAGMENT_PARTS * BLOCK_BYTES) / CACHE_FRAGMENT_PARTS;
    size_t each = is_large_fragment ? share : CACHE_PART_BYTES;
    size_t start = offset / each * each, stop = smaller(start + each, of->chunk_bytes);

    return (struct place){start, stop, offset - start, smaller(stop, of->offset + of->length) - offset};
}

/* Reads with O_DIRECT. False also if the page cache has the bytes, as after a fill, or the filesystem cannot read past
 * it. */
static bool read_directly(int fd, const struct place *at, char *buffer)
{
    uint64_t range[] = {at->offset, at->length / PAGE_BYTES * PAGE_BYTES}, pages[5];
    uint64_t page_bytes = (uint64_t)getpagesize(); /* it counts the kernel's pages, which may have 64 KiB */

    if ((!syscall(CACHESTAT, fd, range, pages, 0) && pages[0] * page_bytes >= range[1]) || fcntl(fd, F_SETFL, O_DIRECT))
        return false;
    if (pread(fd, buffer, round_up(at->length, PAGE_BYTES), (off_t)at->offset) >= (ssize_t)at->length)
        return true;
    fcntl(fd, F_SETFL, 0);
    return false;
}

/* Without the lock. A file of another user could be forged. */
static bool read_verified(const char *path, const struct range *of, const struct place *at, bool is_direct,
                          char *buffer)
{
    size_t hashes_bytes = checksum_hashes_bytes(of->chunk_bytes);
    int fd = open(path, O_RDONLY | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK);
    unsigned char hashes[HASHES_BYTES_MAX];
    struct stat found;
    bool is_read;

    if (fd < 0)
        return false;
    is_read = !fstat(fd, &found) && found.st_uid == geteuid() &&
              pread(fd, hashes, hashes_bytes, (off_t)(at->stop - at->start)) == (ssize_t)hashes_bytes &&
              checksum_hashes_fit(hashes, hashes_bytes, of->hash) &&
              ((is_direct && read_directly(fd, at, buffer)) ||
               pread(fd, buffer, at->length, (off_t)at->offset) == (ssize_t)at->length) &&
              checksum_blocks_fit(buffer, at->length, hashes + checksum_hashes_bytes(at->start + at->offset));
    if (is_read && llabs(time(NULL) - found.st_mtime) > TOUCH_S)
        futimens(fd, NULL);
    close(fd);
    return is_read;
}

/* Without the lock. NULL: a miss. */
static char *read_run(struct engine *engine, const char *directory, const struct range *at, bool is_direct)
{
    char *buffer = buffer_take(&engine->buffers, at->length);
    char path[sizeof engine->node_cache.directory + 96];
    bool is_read = buffer;
    char *end = path + sprintf(path, "%s/%02x/%016llx-", directory, at->hash[0], (unsigned long long)at->chunk);

    for (size_t i = 0; i < CHUNK_HASH_BYTES; i++)
        end += sprintf(end, "%02x", at->hash[i]);
    for (size_t done = 0; is_read && done < at->length;) {
        struct place place = place_of(at, at->offset + done);

        if (place.stop - place.start < at->chunk_bytes)
            sprintf(end, "-%zx-%zx", place.start, place.stop);
        is_read = read_verified(path, at, &place, is_direct, buffer + done);
        done += place.length;
    }
    if (is_read)
        return buffer;
    buffer_return(&engine->buffers, buffer, at->length);
    return NULL;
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
    struct node_cache cache = engine->node_cache;
    bool is_direct = cache.is_direct && !is_for_small_read(run);
    char *data;

    queue_remove(run);
    worker_enter_disk(worker, run);
    data = read_run(engine, cache.directory, &at, is_direct);
    if (!worker_leave_disk(worker, data, at.length))
        return;
    if (data) {
        engine->counters[COUNTER_NODE_CACHE_BYTES] += at.length;
        cache_fill(engine, run, data, FETCHED);
    } else if (stream_now_ms() >= engine->node_cache.no_fills_until_ms) {
        cache_fill(engine, run, NULL, FETCHED);
    } else {
        run->is_past_node_cache = true;
        route(engine, run);
    }
}
