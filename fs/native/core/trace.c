#include <Python.h>

#include "core/trace.h"

#include <time.h>

#include "core/session.h"

#define LEVEL_MAX 24

static double now_s(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static struct traced *slot_of(struct trace *trace, uint64_t unique)
{
    return &trace->pending[unique / 2 % TRACE_PENDING_MAX]; /* the kernel counts in steps of two */
}

static bool is_sampled(struct trace *trace, const struct traced *one)
{
    const uint64_t golden = 0x9E3779B97F4A7C15u;
    uint64_t hash = (one->opcode == FUSE_READ ? one->node * golden + one->offset : one->unique) * golden;

    hash = (hash ^ hash >> 32) * golden;
    return !trace->level || !(hash >> (64 - trace->level));
}

static void keep(struct trace *trace, const struct traced *one)
{
    assert_held(&trace->lock);
    while (trace->count == TRACED_MAX && trace->level < LEVEL_MAX) {
        trace->level++;
        trace->count = 0;
        for (size_t i = 0; i < TRACED_MAX; i++)
            if (is_sampled(trace, &trace->done[i]))
                trace->done[trace->count++] = trace->done[i];
    }
    if (trace->count < TRACED_MAX && is_sampled(trace, one))
        trace->done[trace->count++] = *one;
}

void trace_request(struct trace *trace, const struct request *request)
{
    const struct fuse_in_header *header = &request->header;
    struct traced *slot = slot_of(trace, header->unique);
    struct fuse_read_in asked;
    double began_s;

    if (!trace->is_on || header->opcode == FUSE_INTERRUPT) /* that has the slot of the request which it interrupts */
        return;
    asked.offset = 0;
    if (header->opcode == FUSE_READ)
        request_argument(request, &asked, sizeof asked);
    began_s = now_s();
    mutex_lock(&trace->lock);
    if (began_s >= trace->until_s)
        trace->is_on = false;
    else if (slot->unique != header->unique)
        *slot = (struct traced){header->unique, header->nodeid, asked.offset, began_s,
                                header->opcode, header->uid,    header->pid,  0};
    mutex_unlock(&trace->lock);
}

void trace_reply(struct trace *trace, uint64_t unique, size_t size)
{
    struct traced *slot = slot_of(trace, unique);

    if (!trace->is_on || !unique)
        return;
    mutex_lock(&trace->lock);
    if (slot->unique == unique) {
        slot->seconds = now_s() - slot->seconds;
        slot->size = (uint32_t)size;
        keep(trace, slot);
        slot->unique = 0;
    }
    mutex_unlock(&trace->lock);
}

static PyObject *take_trace(PyObject *module, PyObject *args)
{
    struct trace *trace = &session_of(module)->device.trace;
    double for_s;
    PyObject *records;
    unsigned weight;

    if (!PyArg_ParseTuple(args, "d", &for_s))
        return NULL;
    mutex_lock(&trace->lock);
    records = PyBytes_FromStringAndSize((const char *)trace->done, (Py_ssize_t)(trace->count * sizeof *trace->done));
    weight = 1u << trace->level;
    trace->count = 0;
    trace->level = 0;
    trace->until_s = now_s() + for_s;
    trace->is_on = for_s > 0;
    mutex_unlock(&trace->lock);
    return records ? Py_BuildValue("NI", records, weight) : NULL;
}

static PyObject *claim_traced(PyObject *module, PyObject *args)
{
    struct trace *trace = &session_of(module)->device.trace;
    unsigned long long unique;
    struct traced found;

    if (!PyArg_ParseTuple(args, "K", &unique))
        return NULL;
    mutex_lock(&trace->lock);
    found = *slot_of(trace, unique);
    if (found.unique == unique)
        slot_of(trace, unique)->unique = 0;
    mutex_unlock(&trace->lock);
    if (!unique || found.unique != unique)
        Py_RETURN_NONE;
    return Py_BuildValue("IIK", found.uid, found.thread, (unsigned long long)found.offset);
}

PyMethodDef trace_methods[] = {
    {"take_trace", take_trace, METH_VARARGS, NULL},
    {"claim_traced", claim_traced, METH_VARARGS, NULL},
    {0},
};
