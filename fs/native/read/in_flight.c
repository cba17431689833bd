#include "read/in_flight.h"

#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <sys/queue.h>

#include "core/reply.h"

_Static_assert(ENGINE_PARTS_MAX <= REPLY_PARTS_MAX, "every answer is one reply");

struct read {
    struct read_request request;
    enum {
        FETCHING,
        REPLYING,
        RETURNED,
        REFUSED
    } state; /* REFUSED: in no list, and the engine's thread frees it */
    TAILQ_ENTRY(read) in_list;
};

/* The kernel bounds their number: by max_background, and one for each thread of a program. */
static struct {
    pthread_mutex_t lock;
    pthread_cond_t replied;
    TAILQ_HEAD(, read) all;
    atomic_uint returned; /* read without the lock, before every request */
    int wake;
    struct read_counts counts;
} reads = {PTHREAD_MUTEX_INITIALIZER, PTHREAD_COND_INITIALIZER, TAILQ_HEAD_INITIALIZER(reads.all), 0, -1, {0}};

static void forget(struct read *read)
{
    reads.returned -= read->state == RETURNED;
    TAILQ_REMOVE(&reads.all, read, in_list);
    free(read);
}

static void answer(void *context, const struct iovec *parts, size_t count)
{
    struct read *read = context;

    pthread_mutex_lock(&reads.lock);
    if (read->state == REFUSED) {
        free(read);
    } else if (!count) {
        read->state = RETURNED;
        reads.returned++;
        reads.counts.returned++;
        eventfd_write(reads.wake, 1);
    } else {
        read->state = REPLYING;
        reads.counts.answered++;
        for (size_t i = 0; i < count; i++)
            reads.counts.answered_bytes += parts[i].iov_len;
        pthread_mutex_unlock(&reads.lock);
        send_parts(read->request.header.unique, parts,
                   count); /* if it fails, the caller no longer waits for the reply */
        pthread_mutex_lock(&reads.lock);
        forget(read);
        pthread_cond_signal(&reads.replied);
    }
    pthread_mutex_unlock(&reads.lock);
}

bool in_flight_add(struct engine_api *engine, const struct read_request *request, const struct range *ranges,
                   size_t count)
{
    struct read *read = malloc(sizeof *read);

    if (!read)
        return false;
    *read = (struct read){.request = *request};
    pthread_mutex_lock(&reads.lock);
    TAILQ_INSERT_TAIL(&reads.all, read, in_list);
    pthread_mutex_unlock(&reads.lock);
    if (engine->read(engine, ranges, count, answer, read))
        return true;
    pthread_mutex_lock(&reads.lock);
    forget(read);
    pthread_mutex_unlock(&reads.lock);
    return false;
}

bool in_flight_take_returned(struct read_request *request)
{
    struct read *read;

    if (!reads.returned)
        return false;
    pthread_mutex_lock(&reads.lock);
    for (read = TAILQ_FIRST(&reads.all); read->state != RETURNED;)
        read = TAILQ_NEXT(read, in_list);
    *request = read->request;
    forget(read);
    pthread_mutex_unlock(&reads.lock);
    return true;
}

bool in_flight_has(uint64_t node)
{
    struct read *read;

    pthread_mutex_lock(&reads.lock);
    TAILQ_FOREACH (read, &reads.all, in_list)
        if (read->request.header.nodeid == node)
            break;
    pthread_mutex_unlock(&reads.lock);
    return read != NULL;
}

struct read_counts in_flight_counts(void)
{
    struct read_counts counts;

    pthread_mutex_lock(&reads.lock);
    counts = reads.counts;
    pthread_mutex_unlock(&reads.lock);
    return counts;
}

void in_flight_begin(int wake)
{
    reads.wake = wake;
}

void in_flight_end(void)
{
    pthread_mutex_lock(&reads.lock);
    for (struct read *read; (read = TAILQ_FIRST(&reads.all));) {
        if (read->state == REPLYING) {
            pthread_cond_wait(&reads.replied, &reads.lock);
            continue;
        }
        send_reply(read->request.header.unique, EIO, NULL, 0);
        if (read->state == RETURNED) {
            forget(read);
        } else {
            TAILQ_REMOVE(&reads.all, read, in_list);
            read->state = REFUSED;
        }
    }
    pthread_mutex_unlock(&reads.lock);
}
