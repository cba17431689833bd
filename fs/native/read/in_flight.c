#include "read/in_flight.h"

#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/eventfd.h>

#include "core/reply.h"

_Static_assert(ENGINE_PARTS_MAX <= REPLY_PARTS_MAX, "every answer is one reply");

struct read {
    struct in_flight *owner;
    struct read_request request;
    enum {
        FETCHING,
        REPLYING,
        RETURNED,
        REFUSED
    } state; /* REFUSED: in no list, and the engine's thread frees it */
    TAILQ_ENTRY(read) in_list;
};

static void unlist(struct read *read)
{
    struct in_flight *reads = read->owner;

    assert_held(&reads->lock);
    if (read->state == RETURNED) {
        assert(reads->returned > 0);
        reads->returned--;
    }
    TAILQ_REMOVE(&reads->all, read, in_list);
}

static void answer(void *context, const struct iovec *parts, size_t count)
{
    struct read *read = context;
    struct in_flight *reads = read->owner;

    mutex_lock(&reads->lock);
    assert(read->state == FETCHING || read->state == REFUSED);
    if (read->state == FETCHING && !count) {
        read->state = RETURNED;
        reads->returned++;
        reads->counts.returned++;
        eventfd_write(reads->wake, 1); /* under the lock, because it is closed after in_flight_end() */
        read = NULL; /* Python's thread frees it */
    } else if (read->state == FETCHING) {
        read->state = REPLYING;
        reads->counts.answered++;
        for (size_t i = 0; i < count; i++)
            reads->counts.answered_bytes += parts[i].iov_len;
        mutex_unlock(&reads->lock);
        send_parts(reads->device, read->request.header.unique, 0, parts, count);
        mutex_lock(&reads->lock);
        unlist(read);
        pthread_cond_signal(&reads->replied);
    }
    mutex_unlock(&reads->lock);
    free(read);
}

bool in_flight_add(struct in_flight *reads, const struct request *request)
{
    const struct range *ahead = request->ahead.count ? request->ahead.at : NULL;
    struct read *read = malloc(sizeof *read);

    if (!read)
        return false;
    *read = (struct read){.owner = reads, .request.header = request->header};
    memcpy(&read->request.body, request->body, sizeof read->request.body);
    read->request.body.padding = 0; /* if it is returned: expected_bytes() of fs/native/protocol.py */
    for (size_t i = 0; i < request->wanted.count; i++)
        read->request.body.padding += request->wanted.at[i].length;
    mutex_lock(&reads->lock);
    TAILQ_INSERT_TAIL(&reads->all, read, in_list);
    mutex_unlock(&reads->lock);
    if (request->engine->read(request->engine, request->wanted.at, request->wanted.count, ahead, answer, read))
        return true;
    mutex_lock(&reads->lock);
    unlist(read);
    mutex_unlock(&reads->lock);
    free(read);
    return false;
}

bool in_flight_take_returned(struct in_flight *reads, struct read_request *request)
{
    struct read *read;

    if (!reads->returned)
        return false;
    mutex_lock(&reads->lock);
    for (read = TAILQ_FIRST(&reads->all); read->state != RETURNED;)
        read = TAILQ_NEXT(read, in_list);
    *request = read->request;
    unlist(read);
    mutex_unlock(&reads->lock);
    free(read);
    return true;
}

bool in_flight_has(struct in_flight *reads, uint64_t node)
{
    struct read *read;

    mutex_lock(&reads->lock);
    TAILQ_FOREACH (read, &reads->all, in_list)
        if (read->request.header.nodeid == node)
            break;
    mutex_unlock(&reads->lock);
    return read != NULL;
}

struct read_counts in_flight_counts(struct in_flight *reads)
{
    struct read_counts counts;

    mutex_lock(&reads->lock);
    counts = reads->counts;
    mutex_unlock(&reads->lock);
    return counts;
}

void in_flight_init(struct in_flight *reads, struct device *device)
{
    mutex_init(&reads->lock);
    pthread_cond_init(&reads->replied, NULL);
    TAILQ_INIT(&reads->all);
    reads->device = device;
}

void in_flight_end(struct in_flight *reads)
{
    mutex_lock(&reads->lock);
    for (struct read *read; (read = TAILQ_FIRST(&reads->all));) {
        /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): it misses that TAILQ_REMOVE() changes the head */
        if (read->state == REPLYING) {
            mutex_wait(&reads->lock, &reads->replied);
            continue;
        }
        send_reply(reads->device, read->request.header.unique, EIO, NULL, 0);
        unlist(read);
        if (read->state == RETURNED)
            free(read);
        else
            read->state = REFUSED;
    }
    mutex_unlock(&reads->lock);
}
