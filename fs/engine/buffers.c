#include "buffers.h"

#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

#include "transport/native/constants.h"

#define MAPPED_BYTES_MIN (64u << 10) /* malloc(3) would keep them in the heaps of many threads */
#define HUGE_PAGE_BYTES (2u << 20)

/* The first bytes of a buffer that is not in use. */
struct spare {
    struct spare *next;
    size_t capacity;
};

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

static struct spare *pop(struct buffers *buffers, size_t class)
{
    struct spare *spare = buffers->spares[class];

    assert_held(&buffers->lock);
    if (spare) {
        buffers->spares[class] = spare->next;
        buffers->spare_bytes -= spare->capacity;
    }
    return spare;
}

char *buffer_take(struct buffers *buffers, size_t size)
{
    size_t class = class_of(size), capacity = class_bytes(class);
    struct spare *spare;

    lock(buffers);
    spare = pop(buffers, class);
    mutex_unlock(&buffers->lock);
    if (spare)
        return (char *)spare;
    return capacity >= MAPPED_BYTES_MIN ? map(capacity) : aligned_alloc(PAGE_BYTES, capacity);
}

/* Frees spare buffers down to this size, the largest first. It releases the lock while it frees one. */
static void keep_at_most(struct buffers *buffers, size_t bytes)
{
    for (size_t class = SIZE_CLASSES; class-- && buffers->spare_bytes > bytes;) {
        for (struct spare *spare; buffers->spare_bytes > bytes && (spare = pop(buffers, class));) {
            mutex_unlock(&buffers->lock);
            release(spare, spare->capacity);
            lock(buffers);
        }
    }
}

void buffer_return(struct buffers *buffers, char *buffer, size_t size)
{
    size_t class = class_of(size), capacity = class_bytes(class);
    struct spare *spare = (struct spare *)buffer;
    bool is_kept;

    if (!buffer)
        return;
    lock(buffers);
    if (capacity <= buffers->spare_bytes_max)
        keep_at_most(buffers, buffers->spare_bytes_max - capacity);
    is_kept = buffers->spare_bytes + capacity <= buffers->spare_bytes_max;
    if (is_kept) {
        *spare = (struct spare){buffers->spares[class], capacity};
        buffers->spares[class] = spare;
        buffers->spare_bytes += capacity;
    }
    mutex_unlock(&buffers->lock);
    if (!is_kept)
        release(buffer, capacity);
}

void buffers_clear(struct buffers *buffers, bool for_good)
{
    lock(buffers);
    if (for_good)
        buffers->spare_bytes_max = 0;
    keep_at_most(buffers, 0);
    mutex_unlock(&buffers->lock);
}
