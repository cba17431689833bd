#include "core/trace.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <string.h>
#include <time.h>

#define PENDING 4096 /* a request that is overtaken by so many others is not timed */
#define LEVEL_MAX 24

struct traced { /* as TRACED in fs/fuse/profiler.py */
    uint64_t unique, node, offset;
    double seconds; /* while pending: when it came; then: how long it took */
    uint32_t opcode, uid, thread, size;
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER; /* protects the following; is_on is also read without it */
static struct {
    atomic_bool is_on;
    double until_s;
    struct traced pending[PENDING], done[TRACED_MAX];
    size_t count;
    unsigned level; /* one request in 2^level is kept */
} trace;

static double now_s(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static struct traced *slot_of(uint64_t unique)
{
    return &trace.pending[unique / 2 % PENDING]; /* the kernel counts in steps of two */
}

static bool is_sampled(const struct traced *one)
{
    const uint64_t golden = 0x9E3779B97F4A7C15u;
    uint64_t hash = (one->opcode == FUSE_READ ? one->node * golden + one->offset : one->unique) * golden;

    hash = (hash ^ hash >> 32) * golden;
    return !trace.level || !(hash >> (64 - trace.level));
}

static void keep(const struct traced *one)
{
    while (trace.count == TRACED_MAX && trace.level < LEVEL_MAX) {
        trace.level++;
        trace.count = 0;
        for (size_t i = 0; i < TRACED_MAX; i++)
            if (is_sampled(&trace.done[i]))
                trace.done[trace.count++] = trace.done[i];
    }
    if (trace.count < TRACED_MAX && is_sampled(one))
        trace.done[trace.count++] = *one;
}

void trace_request(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct traced *slot = slot_of(header->unique);
    struct fuse_read_in asked;
    double began_s;

    if (!trace.is_on || header->opcode == FUSE_INTERRUPT) /* that has the slot of the request which it interrupts */
        return;
    asked.offset = 0;
    if (header->opcode == FUSE_READ && size >= sizeof asked)
        memcpy(&asked, body, sizeof asked);
    began_s = now_s();
    pthread_mutex_lock(&lock);
    if (began_s >= trace.until_s)
        trace.is_on = false;
    else if (slot->unique != header->unique)
        *slot = (struct traced){header->unique, header->nodeid, asked.offset, began_s,
                                header->opcode, header->uid,    header->pid,  0};
    pthread_mutex_unlock(&lock);
}

void trace_reply(uint64_t unique, size_t size)
{
    struct traced *slot = slot_of(unique);

    if (!trace.is_on || !unique)
        return;
    pthread_mutex_lock(&lock);
    if (slot->unique == unique) {
        slot->seconds = now_s() - slot->seconds;
        slot->size = (uint32_t)size;
        keep(slot);
        slot->unique = 0;
    }
    pthread_mutex_unlock(&lock);
}

static PyObject *take_trace(PyObject *Py_UNUSED(self), PyObject *args)
{
    double for_s;
    PyObject *records;
    unsigned weight;

    if (!PyArg_ParseTuple(args, "d", &for_s))
        return NULL;
    pthread_mutex_lock(&lock);
    records = PyBytes_FromStringAndSize((const char *)trace.done, (Py_ssize_t)(trace.count * sizeof *trace.done));
    weight = 1u << trace.level;
    trace.count = trace.level = 0;
    trace.until_s = now_s() + for_s;
    trace.is_on = for_s > 0;
    pthread_mutex_unlock(&lock);
    return records ? Py_BuildValue("NI", records, weight) : NULL;
}

static PyObject *claim_traced(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long unique;
    struct traced found;

    if (!PyArg_ParseTuple(args, "K", &unique))
        return NULL;
    pthread_mutex_lock(&lock);
    found = *slot_of(unique);
    if (found.unique == unique)
        slot_of(unique)->unique = 0;
    pthread_mutex_unlock(&lock);
    if (!unique || found.unique != unique)
        Py_RETURN_NONE;
    return Py_BuildValue("IIK", found.uid, found.thread, (unsigned long long)found.offset);
}

PyMethodDef trace_methods[] = {
    {"take_trace", take_trace, METH_VARARGS, NULL},
    {"claim_traced", claim_traced, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
