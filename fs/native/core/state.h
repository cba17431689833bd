/* The part of `struct session` for receiving and answering requests.
 * It has only types, so that session.h depends on no code that uses the session. */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <sys/queue.h>
#include <sys/types.h>
#include <sys/uio.h>

#include "core/load_state.h"
#include "core/request.h"
#include "core/sections.h"
#include "transport/native/threads.h"

/* --- trace.h ------------------------------------------------------------------------------------------------------ */

#define TRACED_MAX 4096
#define TRACE_PENDING_MAX 4096 /* a request that is overtaken by so many others is not timed */

struct traced { /* as TRACED in fs/fuse/profiler.py */
    uint64_t unique, node, offset;
    double seconds; /* while pending: when it came; then: how long it took */
    uint32_t opcode, uid, thread, size;
};

struct trace {
    struct mutex lock; /* protects the following; is_on is also read without it */
    atomic_bool is_on;
    double until_s;
    struct traced pending[TRACE_PENDING_MAX], done[TRACED_MAX];
    size_t count;
    unsigned level; /* one request in 2^level is kept */
};

/* --- reply.h ------------------------------------------------------------------------------------------------------ */

struct device {
    int fd; /* owned by libfuse; -1 before INIT and after detach(), when no other thread uses it */
    size_t request_bytes; /* the size of the longest request */
    const struct mutex *forbidden; /* the records' lock, for assertions */
    struct trace trace;
    struct load load;
};

/* --- askers.h ----------------------------------------------------------------------------------------------------- */

#define ASKER_STRIPES 64
#define ASKERS_IN_STRIPE 256

struct asker {
    uint32_t thread; /* the thread id in the kernel's requests; 0: the record is free */
    bool is_setattr;
    uint64_t asked; /* the moment at its last request; 0: none yet */
    uint64_t node; /* the node of the reply to that request; 0: none is in flight */
    uint64_t named_in; /* the directory of which that reply has expiring names; 0: none */
    double sent_s;
};

struct askers {
    atomic_ullong moment; /* incremented for each recorded request */
    struct asker_stripe {
        struct mutex lock;
        double sent_s; /* the time of its latest reply */
        struct asker all[ASKERS_IN_STRIPE];
    } stripes[ASKER_STRIPES];
};

/* --- receivers.h -------------------------------------------------------------------------------------------------- */

struct receiver {
    struct session *session;
    struct section *deciding, *replying;
    pthread_t thread;
    int events; /* its own epoll: a request wakes only the first receiver that sleeps */
    void *message;
};

struct receivers {
    int wake, end; /* eventfds, for Python's thread and for the receivers */
    unsigned count, wanted;
    struct receiver all[RECEIVERS_MAX];
    atomic_bool is_active;
    atomic_int score;
    int score_to_begin;

    struct mutex lock; /* guards the other fields; a request that a receiver answers does not take it */
    pthread_cond_t activated;
    bool has_woken, is_ending;
    TAILQ_HEAD(queued_list, queued) queue;
    size_t queued_bytes;
    uint64_t arrivals, ordered; /* requests ever queued; how many of the first have all their predecessors queued */
};

/* --- serve.h ------------------------------------------------------------------------------------------------------ */

/* Only for Python's thread. */
struct serving {
    void *memory; /* NULL: the extension cannot receive */
    size_t waiting; /* bytes of the request in memory that waits for pyfuse3; 0: none */
    bool failing; /* reading has failed: libfuse is to see the error itself, and end the session */
    bool is_in_step; /* Python waits in serve_next() */
    void *given; /* has the request that pyfuse3 received last, until that is processed */
    void **given_to; /* where pyfuse3 stores that pointer; NULL: it has no buffer of ours */
    void *spare; /* NULL while pyfuse3 has a buffer */
};
