/*
 * Times the requests that the extension answers, while a profile runs (fs/fuse/profiler.py). Otherwise each hook costs
 * one load. Any thread may call the hooks.
 *
 * At most TRACED_MAX requests are kept until Python takes them. Of more, an even sample is kept, so the work of Python
 * does not grow with the load. A READ is chosen by its file and offset, so that a sample still shows what is read
 * twice.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "transport/native/threads.h"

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

/* A request was received. A second call for the same request does nothing. */
void trace_request(struct trace *trace, const struct request *request);

/* Its reply, with a body of ``size`` bytes, is about to be sent. */
void trace_reply(struct trace *trace, uint64_t unique, size_t size);

extern PyMethodDef trace_methods[];
