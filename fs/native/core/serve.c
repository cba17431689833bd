#include <Python.h>

#include "core/serve.h"

#include <poll.h>

#include "cache/misses.h"
#include "cache/reader_links.h"
#include "core/caps.h"
#include "core/receivers.h"
#include "core/reply.h"
#include "core/requests.h"
#include "core/session.h"
#include "read/reads.h"

#define BATCH 64 /* trio's events are polled after this many requests, even if more are waiting */
#define REQUEST_BYTES (64 << 10) /* so many bytes of a WRITE count as one more request */

void serve_begin(struct session *session, size_t size)
{
    serve_end(session);
    session->device.request_bytes = size;
    session->serving.memory = device_new_buffer(&session->device);
}

/* A program that waits for a reply may hold a page lock that our other threads wait for. */
void serve_end(struct session *session)
{
    struct serving *serving = &session->serving;

    receivers_end(session);
    caps_end(&session->device);
    refuse_request(&session->device, serving->memory, serving->waiting, EIO);
    free(serving->memory);
    free(serving->spare);
    *serving = (struct serving){0};
}

static bool defer(struct session *session, struct request *request)
{
    return request->kind->deferred && !session->serving.is_in_step && request->kind->deferred(session, request);
}

static bool has_ended_misses(const struct session *session)
{
    return !session->serving.is_in_step && !TAILQ_EMPTY(&session->misses.ended);
}

static void serve_missed(struct session *session)
{
    struct serving *serving = &session->serving;
    size_t size = misses_take(session, serving->memory);
    struct request request;

    if (!request_parse(session, &request, serving->memory, size) || !answer_concurrently(session, &request))
        serving->waiting = size;
}

/* Returns the size of the request, or 1 after a failure. 0: there is none. */
static size_t serve_one(struct session *session)
{
    struct serving *serving = &session->serving;
    bool may_read = false, is_concurrent;
    size_t held = caps_take(&session->device.load, serving->memory);
    size_t queued = held ? held : receivers_take(session, serving->memory, &may_read);
    ssize_t size = !queued && may_read ? device_read(&session->device, serving->memory) : (ssize_t)queued;
    struct request request;

    if (!size)
        return 0;
    if (size < 0 || !request_parse(session, &request, serving->memory, (size_t)size)) {
        serving->failing = true;
        return 1;
    }
    if (!queued && !caps_admit(session, &request))
        return (size_t)size;
    is_concurrent = answer_concurrently(session, &request); /* also if it was queued: the records may have changed */
    if (!is_concurrent && !answer_for_new_files(session, &request, serving->is_in_step) && !defer(session, &request))
        serving->waiting = (size_t)size;
    if (!queued)
        receivers_count(session, &request, is_concurrent);
    return (size_t)size;
}

static enum serve_outcome serve_batch(struct session *session, int limit)
{
    struct serving *serving = &session->serving;

    for (int done = 0; done < limit; done++) {
        size_t size = 0;

        if (serving->waiting || serving->failing)
            return SERVE_WAITING;
        serving->waiting = read_returned(session, serving->memory);
        if (!serving->waiting && has_ended_misses(session))
            serve_missed(session);
        else if (!serving->waiting && !(size = serve_one(session)))
            return SERVE_EMPTY;
        done += (int)(size / REQUEST_BYTES);
    }
    return serving->waiting || serving->failing ? SERVE_WAITING : SERVE_MORE;
}

enum serve_outcome serve_some(struct session *session, int limit)
{
    struct serving *serving = &session->serving;
    enum serve_outcome outcome;

    if (!serving->memory)
        return SERVE_UNABLE;
    links_receive(&session->misses);
    outcome = serve_batch(session, limit);
    links_flush(&session->misses);
    return outcome;
}

ssize_t serve_receive(struct session *session, void **memory)
{
    struct serving *serving = &session->serving;
    void *other = serving->spare;
    size_t size = serving->waiting;

    if (!size || (!other && !(other = device_new_buffer(&session->device))))
        return -EINTR; /* no request; after a lack of memory it is tried again */
    free(*memory);
    *memory = serving->memory;
    serving->given = serving->memory;
    serving->given_to = memory;
    serving->memory = other;
    serving->spare = NULL;
    serving->waiting = 0;
    return (ssize_t)size;
}

bool serve_has_declined(struct session *session, const void *memory)
{
    struct serving *serving = &session->serving;

    return serving->given_to && memory == serving->given &&
           ((const struct fuse_in_header *)memory)->opcode == FUSE_READ;
}

void serve_take_back(struct session *session, void **memory)
{
    struct serving *serving = &session->serving;

    if (memory == serving->given_to && *memory == serving->given) {
        serving->spare = serving->given;
        *memory = NULL;
    }
    serving->given_to = NULL;
}

enum waker {
    FROM_KERNEL,
    FROM_EVENTS,
    FROM_CLOCK
};

static enum waker sleep_for_both(struct session *session, int events, double left_s)
{
    const struct load *load = &session->device.load;
    bool is_capped = load->cap_count || load->due_s > 0; /* only this thread sets caps */
    struct pollfd all[4 + READER_LINKS_MAX] = {
        {.fd = events, .events = POLLIN},
        {.fd = is_capped ? load->timer : -1, .events = POLLIN},
        {.fd = session->receivers.is_active ? -1 : session->device.fd, .events = POLLIN},
        {.fd = receivers_descriptor(&session->receivers), .events = POLLIN}};
    struct timespec left = {.tv_sec = (time_t)left_s, .tv_nsec = (long)((left_s - (double)(time_t)left_s) * 1e9)};
    bool has_work = has_ended_misses(session);
    int ready = ppoll(all, 4 + links_watch(&session->misses, all + 4), has_work ? &(struct timespec){0} : &left, NULL);

    links_woken(&session->misses, all + 4);
    if (ready <= 0 && !has_work)
        return FROM_CLOCK; /* or a signal, which the interpreter has to handle */
    return all[0].revents ? FROM_EVENTS : FROM_KERNEL;
}

/* Answers requests until one is for Python (FROM_KERNEL), ``events`` is readable, or the time has passed. */
static enum waker serve_until(struct session *session, int events, double timeout_s)
{
    double until = lease_now_s() + timeout_s, left = timeout_s;

    for (;;) {
        enum waker waker = sleep_for_both(session, events, left);

        if (waker != FROM_KERNEL)
            return waker;
        if (serve_some(session, BATCH) == SERVE_WAITING)
            return FROM_KERNEL;
        left = until - lease_now_s();
        if (left <= 0)
            return FROM_CLOCK;
    }
}

bool serve_linger(struct session *session, int events, double timeout_s)
{
    struct serving *serving = &session->serving;

    return serve_is_able(serving) &&
           (serving->waiting || (timeout_s > 0 && serve_until(session, events, timeout_s) == FROM_KERNEL));
}

const struct fuse_in_header *serve_next(struct session *session, uint64_t answered, double timeout_s, size_t *size)
{
    struct serving *serving = &session->serving;
    const struct fuse_in_header *header = serving->memory;

    if (serving->waiting >= sizeof *header && header->unique == answered)
        serving->waiting = 0;
    serving->is_in_step = true;
    if (serve_some(session, BATCH) == SERVE_EMPTY)
        serve_linger(session, -1, timeout_s);
    serving->is_in_step = false;
    *size = serving->waiting - sizeof *header;
    return serving->waiting >= sizeof *header ? header : NULL;
}
