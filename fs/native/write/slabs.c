#include "write/slabs.h"

#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

#define HUGE_PAGE_BYTES (2u << 20)

static struct {
    pthread_mutex_t lock;
    struct slab *first;
    size_t count;
    atomic_size_t count_max;
} spares = {.lock = PTHREAD_MUTEX_INITIALIZER};

/* Where Linux gives no huge pages, it is ordinary memory. */
static struct slab *map(void)
{
    char *mapped = mmap(NULL, SLAB_BYTES + HUGE_PAGE_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    size_t before = -(uintptr_t)mapped % HUGE_PAGE_BYTES;
    struct slab *slab;

    if (mapped == MAP_FAILED)
        return NULL;
    if (!(slab = malloc(sizeof *slab))) {
        munmap(mapped, SLAB_BYTES + HUGE_PAGE_BYTES);
        return NULL;
    }
    slab->data = mapped + before;
    if (before)
        munmap(mapped, before);
    munmap(slab->data + SLAB_BYTES, HUGE_PAGE_BYTES - before);
    madvise(slab->data, SLAB_BYTES, MADV_HUGEPAGE);
    return slab;
}

/* A spare one, if there are more than ``count``. */
static struct slab *pop_beyond(size_t count)
{
    struct slab *slab = NULL;

    pthread_mutex_lock(&spares.lock);
    if (spares.count > count) {
        slab = spares.first;
        spares.first = slab->next_spare;
        spares.count--;
    }
    pthread_mutex_unlock(&spares.lock);
    return slab;
}

static void free_excess(void)
{
    for (struct slab *slab; (slab = pop_beyond(spares.count_max));) {
        munmap(slab->data, SLAB_BYTES);
        free(slab);
    }
}

struct slab *slab_take(void)
{
    struct slab *slab;

    if (!spares.count_max || (!(slab = pop_beyond(0)) && !(slab = map())))
        return NULL;
    slab->used_bytes = 0;
    slab->users = 1;
    return slab;
}

struct slab *slab_retain(struct slab *slab)
{
    slab->users++;
    return slab;
}

void slab_release(struct slab *slab)
{
    if (!slab || --slab->users)
        return;
    pthread_mutex_lock(&spares.lock);
    slab->next_spare = spares.first;
    spares.first = slab;
    spares.count++;
    pthread_mutex_unlock(&spares.lock);
    free_excess();
}

void slabs_keep(size_t bytes)
{
    spares.count_max = bytes / SLAB_BYTES;
    free_excess();
}

/* Under the lock: a slab that was taken meanwhile would lose its bytes. */
void slabs_lend(void)
{
    pthread_mutex_lock(&spares.lock);
    for (struct slab *slab = spares.first; slab; slab = slab->next_spare)
        madvise(slab->data, SLAB_BYTES, MADV_FREE);
    pthread_mutex_unlock(&spares.lock);
}
