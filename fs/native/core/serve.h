/*
 * Receives requests instead of libfuse. Requests that the native extension can answer are answered at once. The first
 * one that it cannot answer waits here until pyfuse3 receives it. So a busy mount answers many requests without running
 * Python.
 *
 * While trio has nothing to do, serve_linger() waits for requests and for trio's events together.
 */
#pragma once

#include "core/request.h"
#include "core/state.h"

enum serve_outcome {
    SERVE_UNABLE = -1,
    SERVE_EMPTY = 0,
    SERVE_WAITING = 1,
    SERVE_MORE = 2
};

/* Begins to receive requests of at most ``size`` bytes. Without memory for one, libfuse receives them. */
void serve_begin(struct session *session, size_t size);
/* Ends the session. A request that still waits here is answered with EIO. */
void serve_end(struct session *session);

/* Answer at most ``limit`` requests. SERVE_WAITING: one waits for serve_receive(). */
enum serve_outcome serve_some(struct session *session, int limit);

/* Puts the waiting request into ``*memory``, which is NULL or from malloc(), and is replaced. -EINTR: there is none. */
ssize_t serve_receive(struct session *session, void **memory);
/* Whether this is a READ that serve_receive() has passed on. It must not go to the engine again, which may have
 * returned it. */
bool serve_has_declined(struct session *session, const void *memory);
/* The request in ``*memory`` is processed. If it was received here, that becomes NULL: pyfuse3 has a buffer for each of
 * its workers, and a thousand of them would keep a MiB each. */
void serve_take_back(struct session *session, void **memory);

/* Whether requests are received here and not by libfuse. */
static inline bool serve_is_able(const struct serving *serving)
{
    return serving->memory && !serving->failing;
}

/*
 * Sleep instead of trio, at most ``timeout_s``, and answer requests meanwhile. True: a request waits for
 * serve_receive(). False: ``events`` (trio's epoll) is readable, or the time has passed. The caller does not hold the
 * interpreter's lock.
 */
bool serve_linger(struct session *session, int events, double timeout_s);

/* The same within a step of Python, which has ``answered`` a request, perhaps the waiting one. No file is created
 * or closed meanwhile. Returns the request that waits now, whose body has ``*size`` bytes; NULL: there is none.
 */
const struct fuse_in_header *serve_next(struct session *session, uint64_t answered, double timeout_s, size_t *size);
