#include "read/reads.h"
#include "core/serve.h"

#include <errno.h>
#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "core/lease_clock.h"
#include "core/receivers.h"
#include "core/reply.h"
#include "core/requests.h"

#define BATCH 64 /* trio's events are polled after this many requests, even if more are waiting */

static struct {
    int fd; /* -1: no session */
    void *memory; /* NULL: the extension cannot receive */
    size_t size;
    size_t waiting; /* bytes of the request in memory that waits for pyfuse3; 0: none */
    bool failing; /* reading has failed: libfuse is to see the error itself, and end the session */
    bool is_in_step; /* Python waits in serve_next() */
    void *given; /* has the request that pyfuse3 received last, until that is processed */
    void **given_to; /* where pyfuse3 stores that pointer; NULL: it has no buffer of ours */
    void *spare; /* NULL while pyfuse3 has a buffer */
    int wake; /* an eventfd that was written to and not read yet; -1: none */
} serving = {.fd = -1, .wake = -1};

/*
 * Have all pages of a buffer mapped. The kernel does not fault pages in for a process that is being killed, and fails
 * the request that it was copying (fuse_copy_fill() in fs/fuse/dev.c): that one could not be sent again to a successor.
 */
void *serve_new_buffer(size_t size)
{
    void *memory = malloc(size);

    for (size_t at = 0; memory && at < size; at += 4096)
        ((volatile char *)memory)[at] = 0;
    if (memory)
        ((volatile char *)memory)[size - 1] = 0;
    return memory;
}

void serve_begin(int fd, size_t size)
{
    serve_end();
    serving.memory = serve_new_buffer(size);
    serving.size = size;
    serving.fd = fd;
}

void serve_in_threads(unsigned count)
{
    if (serving.memory)
        receivers_begin(serving.fd, serving.size, count);
}

/* A program that waits for a reply may hold a page lock that our other threads wait for. */
void serve_end(void)
{
    receivers_end();
    refuse_request(serving.memory, serving.waiting, EIO);
    free(serving.memory);
    free(serving.spare);
    serving.memory = serving.spare = NULL;
    serving.given_to = NULL;
    serving.fd = -1;
    serving.waiting = 0;
    serving.failing = false;
}

bool serve_is_able(void)
{
    return serving.memory && !serving.failing;
}

/* With the lock. False: there is no request. */
static bool serve_one(void)
{
    size_t queued = receivers_take(serving.memory);
    ssize_t count;

    if (!queued && receivers_are_active())
        return false;
    count = queued ? (ssize_t)queued : read(serving.fd, serving.memory, serving.size);
    if (count > 0) {
        bool is_concurrent = answer_concurrently(serving.memory, (size_t)count); /* the tables may have changed */

        if (!is_concurrent && !answer_for_new_files(serving.memory, (size_t)count, serving.is_in_step))
            serving.waiting = (size_t)count;
        if (!queued)
            receivers_count(is_concurrent);
    } else if (count < 0 && errno == EAGAIN) {
        return false;
    } else if (count == 0 || (errno != EINTR && errno != ENOENT)) { /* ENOENT: the caller was killed meanwhile */
        serving.failing = true;
    }
    return true;
}

enum serve_outcome serve_some(int limit)
{
    if (!serving.memory)
        return SERVE_UNABLE;
    if (serving.wake >= 0) {
        uint64_t count;
        (void)!read(serving.wake, &count, sizeof count);
        serving.wake = -1;
    }
    for (int done = 0; done < limit; done++) {
        bool is_there;

        if (serving.waiting || serving.failing)
            return SERVE_WAITING;
        tables_lock();
        is_there = (serving.waiting = read_returned(serving.memory)) || serve_one();
        tables_unlock();
        if (!is_there)
            return SERVE_EMPTY;
    }
    return serving.waiting || serving.failing ? SERVE_WAITING : SERVE_MORE;
}

ssize_t serve_receive(void **memory)
{
    void *other = serving.spare;
    size_t size = serving.waiting;

    if (!size || (!other && !(other = serve_new_buffer(serving.size))))
        return -EINTR; /* no request; after a lack of memory it is tried again */
    free(*memory);
    *memory = serving.given = serving.memory;
    serving.given_to = memory;
    serving.memory = other;
    serving.spare = NULL;
    serving.waiting = 0;
    return (ssize_t)size;
}

bool serve_has_declined(const void *memory)
{
    return serving.given_to && memory == serving.given && ((const struct fuse_in_header *)memory)->opcode == FUSE_READ;
}

void serve_take_back(void **memory)
{
    if (memory == serving.given_to && *memory == serving.given) {
        serving.spare = serving.given;
        *memory = NULL;
    }
    serving.given_to = NULL;
}

static void wake_trio(int wake)
{
    uint64_t one = 1;

    if (serving.wake < 0 && write(wake, &one, sizeof one) == sizeof one)
        serving.wake = wake;
}

enum waker {
    FROM_KERNEL,
    FROM_EVENTS,
    FROM_CLOCK
};

static enum waker sleep_for_both(int events, double left_s)
{
    struct pollfd all[] = {{.fd = events, .events = POLLIN},
                           {.fd = receivers_are_active() ? -1 : serving.fd, .events = POLLIN},
                           {.fd = receivers_descriptor(), .events = POLLIN}};
    struct timespec left = {.tv_sec = (time_t)left_s, .tv_nsec = (long)((left_s - (double)(time_t)left_s) * 1e9)};

    if (ppoll(all, 3, &left, NULL) <= 0)
        return FROM_CLOCK; /* or a signal, which the interpreter has to handle */
    return all[0].revents ? FROM_EVENTS : FROM_KERNEL;
}

/* Answers requests until one is for Python (FROM_KERNEL), ``events`` is readable, or the time has passed. */
static enum waker serve_until(int events, double timeout_s)
{
    double until = lease_now_s() + timeout_s, left = timeout_s;

    for (;;) {
        enum waker waker = sleep_for_both(events, left);

        if (waker != FROM_KERNEL)
            return waker;
        if (serve_some(BATCH) == SERVE_WAITING)
            return FROM_KERNEL;
        left = until - lease_now_s();
        if (left <= 0)
            return FROM_CLOCK;
    }
}

bool serve_linger(int events, double timeout_s)
{
    return serve_is_able() && (serving.waiting || (timeout_s > 0 && serve_until(events, timeout_s) == FROM_KERNEL));
}

const struct fuse_in_header *serve_next(uint64_t answered, double timeout_s, size_t *size)
{
    const struct fuse_in_header *header = serving.memory;

    if (serving.waiting >= sizeof *header && header->unique == answered)
        serving.waiting = 0;
    serving.is_in_step = true;
    if (serve_some(BATCH) == SERVE_EMPTY)
        serve_linger(-1, timeout_s);
    serving.is_in_step = false;
    *size = serving.waiting - sizeof *header;
    return serving.waiting >= sizeof *header ? header : NULL;
}

void serve_idle(int events, int wake, double timeout_s)
{
    enum serve_outcome outcome;

    if (!serving.memory || serving.wake >= 0)
        return; /* a worker was already woken and has not arrived yet, or all workers are busy */
    outcome = serve_some(BATCH);
    if (timeout_s <= 0 && outcome == SERVE_EMPTY)
        return;
    if (timeout_s <= 0 || outcome == SERVE_WAITING || serve_until(events, timeout_s) != FROM_EVENTS)
        wake_trio(wake);
}
