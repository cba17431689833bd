#include <Python.h>

#include "read/in_flight.h"

#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>

#include "core/reply.h"

#define REPLIER_STACK_BYTES (256 << 10)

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
    struct iovec copy; /* of the answer, for a thread that replies instead of the engine's */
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

static void reply_and_free(struct read *read, const struct iovec *parts, size_t count)
{
    struct in_flight *reads = read->owner;

    send_parts(reads->device, read->request.header.unique, 0, parts, count);
    mutex_lock(&reads->lock);
    unlist(read);
    pthread_cond_signal(&reads->replied);
    mutex_unlock(&reads->lock);
    free(read->copy.iov_base);
    free(read);
}

static void *reply_with_copy(void *context)
{
    struct read *read = context;

    reply_and_free(read, &read->copy, 1);
    return NULL;
}

/* Who answers a direct READ may wait for a WRITE of its target's pages (reads_directly()), and that WRITE for the
 * engine. False: there is no memory or no thread. */
static bool reply_in_thread(struct read *read, const struct iovec *parts, size_t count, size_t bytes)
{
    char *copy = malloc(Py_MAX(bytes, 1));
    pthread_t thread;

    if (!copy)
        return false;
    for (size_t i = 0, at = 0; i < count; at += parts[i++].iov_len)
        memcpy(copy + at, parts[i].iov_base, parts[i].iov_len);
    read->copy = (struct iovec){copy, bytes};
    if (thread_start(&thread, REPLIER_STACK_BYTES, reply_with_copy, read)) {
        free(copy);
        return false;
    }
    pthread_detach(thread);
    return true;
}

/* Python's thread frees it. */
static void give_back(struct read *read)
{
    struct in_flight *reads = read->owner;

    assert_held(&reads->lock);
    read->state = RETURNED;
    reads->returned++;
    reads->counts.returned++;
    eventfd_write(reads->wake, 1); /* under the lock, because it is closed after in_flight_end() */
}

static void answer(void *context, const struct iovec *parts, size_t count)
{
    struct read *read = context;
    struct in_flight *reads = read->owner;
    size_t bytes = 0;

    for (size_t i = 0; i < count; i++)
        bytes += parts[i].iov_len;
    mutex_lock(&reads->lock);
    assert(read->state == FETCHING || read->state == REFUSED);
    if (read->state == REFUSED) {
        mutex_unlock(&reads->lock);
        free(read);
        return;
    }
    if (!count) {
        give_back(read);
        mutex_unlock(&reads->lock);
        return;
    }
    read->state = REPLYING;
    reads->counts.answered++;
    reads->counts.answered_bytes += bytes;
    mutex_unlock(&reads->lock);
    if (!reads->has_mappable || !reads_directly(&read->request.body)) {
        reply_and_free(read, parts, count);
    } else if (!reply_in_thread(read, parts, count, bytes)) {
        mutex_lock(&reads->lock);
        give_back(read);
        pthread_cond_signal(&reads->replied);
        mutex_unlock(&reads->lock);
    }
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
    if (request->engine->read(request->engine, request->wanted.at, request->wanted.count, ahead,
                              reads_directly(&read->request.body), answer, read))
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
