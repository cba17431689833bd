/*
 * Another way than its socket for the bytes of a stream: RDMA verbs (transport/rdma/verbs_channel.h). That is an
 * extension of its own, so that only machines with RDMA need libibverbs. Python passes a channel as a capsule, which
 * must outlive the stream.
 */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/uio.h>

#define CHANNEL_CAPSULE "shoalfs channel"

enum direction {
    SENDING,
    RECEIVING
};

/* Buffers to send or to fill, which are used up from the front. */
struct parts {
    struct iovec *first;
    size_t count, bytes;
};

/* When a job ends early (transport/carriers/payloads.c). ``stop_fd`` becomes readable after ``is_stopped`` is set. */
struct turn {
    const atomic_bool *is_stopped;
    int stop_fd, quiet_ms;
    int64_t until_ms;
};

/* The last function is for jobs. The others are as those of stream.h. */
struct channel {
    int socket_fd; /* of the stream, whose end is that of the channel; -1 until one has adopted it */
    atomic_bool is_interrupted;
    _Atomic int64_t taken_ms;
    int (*send)(struct channel *, struct iovec *parts, size_t count, int timeout_ms);
    int (*receive)(struct channel *, void *buffer, size_t size, int64_t deadline_ms);
    int (*take)(struct channel *, void *buffer, size_t size, size_t *count);
    int (*watch)(struct channel *); /* a descriptor that becomes readable */
    bool (*has_news)(struct channel *);
    void (*move)(struct channel *, enum direction, struct parts *, struct turn);
};

#ifdef Py_PYTHON_H
/* NULL for None. */
static inline struct channel *channel_in(PyObject *capsule)
{
    return PyCapsule_IsValid(capsule, CHANNEL_CAPSULE) ? PyCapsule_GetPointer(capsule, CHANNEL_CAPSULE) : NULL;
}
#endif
