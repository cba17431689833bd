/* Buffers are used again, because faulting in new pages costs more than receiving into them. */
#include "engine.h"

#include <stdlib.h>
#include <sys/mman.h>

#define MAPPED_BYTES_MIN (64u << 10) /* malloc(3) would keep them in the heaps of many threads */
#define HUGE_PAGE_BYTES (2u << 20)
#define SPARE_SHARE 8 /* of the cache's size */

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
    return class;
}

size_t buffer_capacity(size_t size)
{
    return class_bytes(class_of(size));
}

/* A disk fills a huge page with one entry of its scatter list. Without huge pages it is ordinary memory. */
static char *map(size_t capacity)
{
    size_t slack = capacity >= HUGE_PAGE_BYTES ? HUGE_PAGE_BYTES : 0, before;
    char *mapped = mmap(NULL, capacity + slack, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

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

static void release(char *buffer, size_t capacity)
{
    if (capacity >= MAPPED_BYTES_MIN)
        munmap(buffer, capacity);
    else
        free(buffer);
}

/* A spare begins with the address of the next. */
static char *pop(struct engine *engine, size_t class)
{
    void *spare = engine->spares[class];

    engine->spares[class] = *(void **)spare;
    engine->spare_bytes -= class_bytes(class);
    return spare;
}

char *buffer_take(struct engine *engine, size_t size)
{
    size_t class = class_of(size), capacity = class_bytes(class);

    if (engine->spares[class])
        return pop(engine, class);
    return capacity >= MAPPED_BYTES_MIN ? map(capacity) : aligned_alloc(PAGE_BYTES, capacity);
}

/* The largest go first. */
static void keep_at_most(struct engine *engine, size_t bytes)
{
    for (size_t class = SIZE_CLASSES; class-- && engine->spare_bytes > bytes;)
        while (engine->spares[class] && engine->spare_bytes > bytes)
            release(pop(engine, class), class_bytes(class));
}

void buffer_return(struct engine *engine, char *buffer, size_t size)
{
    size_t class = class_of(size), capacity = class_bytes(class), bytes_max = engine->api.cache_bytes / SPARE_SHARE;

    if (!buffer)
        return;
    if (engine->is_closed || capacity > bytes_max) {
        release(buffer, capacity);
        return;
    }
    keep_at_most(engine, bytes_max - capacity);
    *(void **)buffer = engine->spares[class];
    engine->spares[class] = buffer;
    engine->spare_bytes += capacity;
}

void buffers_free(struct engine *engine)
{
    keep_at_most(engine, 0);
}
