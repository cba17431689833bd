#define _GNU_SOURCE
#include "read/readers.h"

#include <errno.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>

#define SLOTS 256
#define THREADS_MAX 64
#define BUFFER_BYTES (2u << 20) /* one huge page: a disk fills it with one entry of its scatter list */
#define STACK_BYTES (256u << 10)

_Static_assert(READ_BYTES_MAX + PARTS_MAX * 2 * BLOCK_BYTES <= BUFFER_BYTES, "every READ fits");

enum state { FREE, QUEUED, READING, REPLYING, RETURNED };

struct slot {
    enum state state;
    uint64_t serial; /* of the job; a thread that finds another one has lost its READ */
    double taken_s;
    struct read_job job; /* QUEUED: the slot uses its pieces and sources; from then on the thread does */
};

struct reader {
    sem_t work;
    char *buffer;
};

/* Threads and their buffers last as long as the process. */
static struct {
    pthread_mutex_t lock; /* protects all of this; never held while waiting for a disk */
    pthread_cond_t replied;
    struct slot slots[SLOTS];
    size_t used; /* Invariant: the slots from here on are free */
    uint64_t serial;
    struct reader readers[THREADS_MAX];
    struct reader *idle[THREADS_MAX]; /* the last is woken first: few buffers are in use, and those are in the caches */
    unsigned threads, threads_max, idle_count;
    unsigned hanging;     /* threads that still wait for the disk, for a READ that they have lost */
    atomic_uint returned; /* slots in that state; read without the lock, before every request */
    int wake;
    struct read_counts counts;
} pool = {.lock = PTHREAD_MUTEX_INITIALIZER, .replied = PTHREAD_COND_INITIALIZER};

static double now_s(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static void release_parts(const struct read_job *job)
{
    for (size_t i = 0; i < job->count; i++) {
        piece_release(job->parts[i].piece);
        source_release(job->parts[i].source);
    }
}

/* --- with the lock held ------------------------------------------------------------------------------------------- */

static struct slot *oldest(enum state state)
{
    struct slot *found = NULL;

    for (struct slot *slot = pool.slots; slot < pool.slots + pool.used; slot++)
        if (slot->state == state && (!found || slot->serial < found->serial))
            found = slot;
    return found;
}

static void free_slot(struct slot *slot)
{
    slot->state = FREE;
    while (pool.used && pool.slots[pool.used - 1].state == FREE)
        pool.used--;
}

static void give_back(struct slot *slot)
{
    slot->state = RETURNED;
    pool.returned++;
    pool.counts.returned++;
    eventfd_write(pool.wake, 1);
}

/* Take a READ away from the threads. */
static void abandon(struct slot *slot)
{
    if (slot->state == QUEUED)
        release_parts(&slot->job);
    else
        pool.hanging++;
    slot->serial = ++pool.serial;
    give_back(slot);
}

/* --- in the threads ----------------------------------------------------------------------------------------------- */

static bool read_parts(const struct read_job *job, char *buffer, struct iovec *found)
{
    for (size_t i = 0; i < job->count; i++) {
        const struct read_part *part = &job->parts[i];
        const char *bytes = piece_read(part->piece, part->source, part->offset, part->length, buffer);

        if (!bytes) {
            part->piece->is_bad = true;
            return false;
        }
        found[i] = (struct iovec){(void *)bytes, part->length};
        buffer += piece_room(part->length);
    }
    return true;
}

/* The lock is held before and after, but not meanwhile. */
static void carry_out(struct slot *slot, char *buffer)
{
    struct read_job job = slot->job;
    uint64_t serial = slot->serial;
    struct iovec found[PARTS_MAX];
    bool is_read;

    slot->state = READING;
    pthread_mutex_unlock(&pool.lock);
    is_read = read_parts(&job, buffer, found);
    release_parts(&job);
    pthread_mutex_lock(&pool.lock);
    if (slot->serial != serial) {
        pool.hanging--;
    } else if (!is_read) {
        give_back(slot);
    } else {
        slot->state = REPLYING;
        pool.counts.answered++;
        for (size_t i = 0; i < job.count; i++)
            pool.counts.answered_bytes += found[i].iov_len;
        pthread_mutex_unlock(&pool.lock);
        send_parts(job.request.header.unique, found, job.count); /* if it fails, the caller no longer waits for the reply */
        pthread_mutex_lock(&pool.lock);
        free_slot(slot);
        pthread_cond_signal(&pool.replied);
    }
}

static void *work(void *argument)
{
    struct reader *me = argument;

    pthread_setname_np(pthread_self(), "shoal-read");
    pthread_mutex_lock(&pool.lock);
    for (;;) {
        struct slot *slot = oldest(QUEUED);

        if (slot) {
            carry_out(slot, me->buffer);
            continue;
        }
        pool.idle[pool.idle_count++] = me;
        pthread_mutex_unlock(&pool.lock);
        while (sem_wait(&me->work))
            ; /* EINTR, from a debugger */
        pthread_mutex_lock(&pool.lock);
    }
    return NULL;
}

/* --- in the serving thread ---------------------------------------------------------------------------------------- */

static char *huge_buffer(void)
{
    char *mapped = mmap(NULL, 2 * BUFFER_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    if (mapped == MAP_FAILED)
        return NULL;
    mapped += -(uintptr_t)mapped % BUFFER_BYTES;
    madvise(mapped, BUFFER_BYTES, MADV_HUGEPAGE); /* without huge pages it is ordinary memory */
    return mapped;
}

/* Starts one more thread, if the process's limits allow it. It blocks all signals, which are for the interpreter. */
static void add_thread(void)
{
    struct reader *reader = &pool.readers[pool.threads];
    pthread_attr_t attributes;
    pthread_t thread;
    sigset_t all, before;

    if ((!reader->buffer && !(reader->buffer = huge_buffer())) || pthread_attr_init(&attributes))
        return;
    sem_init(&reader->work, 0, 0);
    pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
    pthread_attr_setstacksize(&attributes, STACK_BYTES);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pool.threads += !pthread_create(&thread, &attributes, work, reader);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&attributes);
}

bool readers_take(const struct read_job *job)
{
    struct reader *idle = NULL;
    struct slot *slot;

    pthread_mutex_lock(&pool.lock);
    if (!pool.idle_count && pool.threads < pool.threads_max)
        add_thread();
    if (!(slot = oldest(FREE)) && pool.used < SLOTS)
        slot = &pool.slots[pool.used];
    if (!slot || !pool.threads || !pool.threads_max || pool.hanging) {
        pthread_mutex_unlock(&pool.lock);
        return false;
    }
    pool.used += slot == &pool.slots[pool.used];
    *slot = (struct slot){QUEUED, ++pool.serial, now_s(), *job};
    for (size_t i = 0; i < job->count; i++) {
        job->parts[i].piece->users++;
        source_use(job->parts[i].source);
    }
    if (pool.idle_count)
        idle = pool.idle[--pool.idle_count];
    pthread_mutex_unlock(&pool.lock);
    if (idle)
        sem_post(&idle->work);
    return true;
}

bool readers_returned(struct read_request *request)
{
    struct slot *slot;

    if (!pool.returned)
        return false;
    pthread_mutex_lock(&pool.lock);
    slot = oldest(RETURNED);
    *request = slot->job.request;
    pool.returned--;
    free_slot(slot);
    pthread_mutex_unlock(&pool.lock);
    return true;
}

void readers_give_up(double waited_s)
{
    double before_s;

    pthread_mutex_lock(&pool.lock);
    before_s = now_s() - waited_s;
    for (struct slot *slot = pool.slots; slot < pool.slots + pool.used; slot++)
        if ((slot->state == QUEUED || slot->state == READING) && slot->taken_s <= before_s)
            abandon(slot);
    pthread_mutex_unlock(&pool.lock);
}

bool readers_have(uint64_t node)
{
    bool found = false;

    pthread_mutex_lock(&pool.lock);
    for (const struct slot *slot = pool.slots; slot < pool.slots + pool.used; slot++)
        found |= slot->state != FREE && slot->job.request.header.nodeid == node;
    pthread_mutex_unlock(&pool.lock);
    return found;
}

struct read_counts readers_counts(void)
{
    struct read_counts counts;

    pthread_mutex_lock(&pool.lock);
    counts = pool.counts;
    pthread_mutex_unlock(&pool.lock);
    return counts;
}

void readers_begin(unsigned threads_max, int wake)
{
    pthread_mutex_lock(&pool.lock);
    pool.threads_max = threads_max < THREADS_MAX ? threads_max : THREADS_MAX;
    pool.wake = wake;
    pthread_mutex_unlock(&pool.lock);
}

void readers_end(void)
{
    struct read_request request;

    readers_give_up(0);
    pthread_mutex_lock(&pool.lock);
    pool.threads_max = 0;
    while (oldest(REPLYING))
        pthread_cond_wait(&pool.replied, &pool.lock);
    pthread_mutex_unlock(&pool.lock);
    while (readers_returned(&request))
        send_reply(request.header.unique, EIO, NULL, 0);
}
