#include "buffers.h"

#include <stdlib.h>
#include <sys/mman.h>
#include <sys/param.h>

#include "transport/native/constants.h"
#include "transport/native/stream.h"

#define MAPPED_BYTES_MIN (64u << 10) /* malloc(3) would keep them in the heaps of many threads */
#define HUGE_PAGE_BYTES (2u << 20)
#define SPARE_SHARE 8 /* of the cache's size: spares that are kept beside a full cache */
#define FREED_BYTES_MAX (32u << 20) /* idle spares at a time, because Python waits meanwhile */

/* The first bytes of a buffer that is not in use. */
struct spare {
    LIST_ENTRY(spare) in_class;
    TAILQ_ENTRY(spare) in_all;
    size_t capacity;
    int64_t since_ms;
};

void buffers_init(struct buffers *buffers, const struct mutex *outer_lock, size_t cache_bytes)
{
    *buffers = (struct buffers){.engine_lock = outer_lock, .cache_bytes = cache_bytes};
    mutex_init(&buffers->lock);
    TAILQ_INIT(&buffers->spares);
}

/* 1 to 8 pages, and then four steps for each doubling. */
static size_t class_bytes(size_t class)
{
    return PAGE_BYTES * (class < 3 ? class + 1 : (4 + (class - 3) % 4) << (class - 3) / 4);
}

static size_t class_of(size_t size)
{
    size_t class = 0;

    while (class_bytes(class) < size)
        class++;
    assert(class < SIZE_CLASSES);
    return class;
}

size_t buffer_capacity(size_t size)
{
    return class_bytes(class_of(size));
}

/* A disk fills a huge page with one entry of its scatter list. Without huge pages it is ordinary memory. The pages of
 * a smaller buffer come with the one system call, and not with a fault each. */
static char *map(size_t capacity)
{
    size_t slack = capacity >= HUGE_PAGE_BYTES ? HUGE_PAGE_BYTES : 0, before;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | (slack ? 0 : MAP_POPULATE);
    char *mapped = mmap(NULL, capacity + slack, PROT_READ | PROT_WRITE, flags, -1, 0);

    if (mapped == MAP_FAILED)
        return NULL;
    if (!slack)
        return mapped;
    before = -(uintptr_t)mapped % HUGE_PAGE_BYTES;
    if (before)
        munmap(mapped, before);
    munmap(mapped + before + capacity, slack - before);
    madvise(mapped + before, capacity, MADV_HUGEPAGE);
    return mapped + before;
}

static void release(void *buffer, size_t capacity)
{
    if (capacity >= MAPPED_BYTES_MIN)
        munmap(buffer, capacity);
    else
        free(buffer);
}

static void lock(struct buffers *buffers)
{
    assert_not_held(buffers->engine_lock);
    mutex_lock(&buffers->lock);
}

static void unlist(struct buffers *buffers, struct spare *spare)
{
    assert_held(&buffers->lock);
    LIST_REMOVE(spare, in_class);
    TAILQ_REMOVE(&buffers->spares, spare, in_all);
    buffers->spare_bytes -= spare->capacity;
}

/* Releases the lock meanwhile. */
static void free_oldest(struct buffers *buffers)
{
    struct spare *spare = TAILQ_FIRST(&buffers->spares);

    unlist(buffers, spare);
    mutex_unlock(&buffers->lock);
    release(spare, spare->capacity);
    lock(buffers);
}

static size_t spare_bytes_max(const struct buffers *buffers)
{
    return buffers->cache_bytes / SPARE_SHARE + buffers->cache_bytes - MIN(buffers->taken_bytes, buffers->cache_bytes);
}

static void free_excess_and_unlock(struct buffers *buffers)
{
    while (buffers->spare_bytes > spare_bytes_max(buffers))
        free_oldest(buffers);
    mutex_unlock(&buffers->lock);
}

char *buffer_take(struct buffers *buffers, size_t size)
{
    size_t class = class_of(size), capacity = class_bytes(class);
    struct spare *spare;
    char *buffer;

    lock(buffers);
    if ((spare = LIST_FIRST(&buffers->classes[class])))
        unlist(buffers, spare);
    buffers->taken_bytes += capacity;
    free_excess_and_unlock(buffers);
    if (spare)
        return (char *)spare;
    if (!(buffer = capacity >= MAPPED_BYTES_MIN ? map(capacity) : aligned_alloc(PAGE_BYTES, capacity))) {
        lock(buffers);
        buffers->taken_bytes -= capacity;
        mutex_unlock(&buffers->lock);
    }
    return buffer;
}

void buffer_return(struct buffers *buffers, char *buffer, size_t size)
{
    size_t class = class_of(size);
    struct spare *spare = (struct spare *)buffer;

    if (!buffer)
        return;
    *spare = (struct spare){.capacity = class_bytes(class), .since_ms = stream_now_ms()};
    lock(buffers);
    assert(buffers->taken_bytes >= spare->capacity);
    buffers->taken_bytes -= spare->capacity;
    buffers->spare_bytes += spare->capacity;
    LIST_INSERT_HEAD(&buffers->classes[class], spare, in_class);
    TAILQ_INSERT_TAIL(&buffers->spares, spare, in_all);
    free_excess_and_unlock(buffers);
}

size_t buffers_free_idle(struct buffers *buffers, int64_t idle_ms)
{
    int64_t until_ms = stream_now_ms() - idle_ms;
    size_t left_bytes;

    lock(buffers);
    left_bytes = buffers->spare_bytes - MIN(buffers->spare_bytes, FREED_BYTES_MAX);
    while (buffers->spare_bytes > left_bytes && TAILQ_FIRST(&buffers->spares)->since_ms <= until_ms)
        free_oldest(buffers);
    left_bytes = buffers->spare_bytes;
    mutex_unlock(&buffers->lock);
    return left_bytes;
}

void buffers_clear(struct buffers *buffers, bool for_good)
{
    lock(buffers);
    if (for_good)
        buffers->cache_bytes = 0;
    while (buffers->spare_bytes)
        free_oldest(buffers);
    mutex_unlock(&buffers->lock);
}
