/* Reads for a thread of a program that uses the Python client. It waits here, as it would in the kernel for a mount. */
#include "module.h"

#include <semaphore.h>

#include "contents.h"

/* The thread may leave before the answer, after a signal. */
struct waiter {
    struct sink *sink;
    sem_t answered;
    atomic_uint users;
};

static struct waiter *waiter_new(char *memory)
{
    struct waiter *waiter = malloc(sizeof *waiter);

    if (!waiter || !(waiter->sink = sink_new(memory, false))) {
        free(waiter);
        return NULL;
    }
    sem_init(&waiter->answered, false, 0);
    waiter->users = 2;
    return waiter;
}

static void waiter_release(struct waiter *waiter)
{
    if (--waiter->users)
        return;
    sink_release(waiter->sink);
    sem_destroy(&waiter->answered);
    free(waiter);
}

static void answer(void *context, const struct iovec *parts, size_t count)
{
    struct waiter *waiter = context;
    struct sink *sink = waiter->sink;

    if (sink_enter(sink)) {
        for (size_t i = 0, at = 0; i < count; at += parts[i++].iov_len)
            memcpy(sink->memory + at, parts[i].iov_base, parts[i].iov_len);
        sink->state = count ? FILLED : UNFILLED;
        sink_leave(sink);
    }
    sem_post(&waiter->answered);
    waiter_release(waiter);
}

/* Without the interpreter's lock, except for the handlers of signals. NULL: one of them has raised an exception. */
static PyObject *read_and_wait(struct engine *engine, const struct ranges *wanted, const struct ranges *ahead,
                               struct waiter *waiter)
{
    PyThreadState *unlocked = PyEval_SaveThread();
    const struct range *next = ahead->count ? ahead->at : NULL;
    bool is_taken = engine_read_for(engine, FOR_PROGRAM, wanted->at, wanted->count, next, answer, waiter);
    bool has_raised = false, is_filled;

    if (is_taken)
        ranges_prefetch(ahead, &engine->api);
    else
        waiter->users--; /* no answer will come */
    while (is_taken && !has_raised && sem_wait(&waiter->answered)) {
        PyEval_RestoreThread(unlocked);
        has_raised = PyErr_CheckSignals();
        unlocked = PyEval_SaveThread();
    }
    is_filled = sink_end(waiter->sink);
    waiter_release(waiter);
    PyEval_RestoreThread(unlocked);
    return has_raised ? NULL : PyBool_FromLong(is_filled);
}

PyObject *method_read_here(PyObject *self, PyObject *args)
{
    struct engine *engine = engine_of(self);
    unsigned long long node, size, offset, end;
    Py_buffer buffer __attribute__((cleanup(PyBuffer_Release))) = {0};
    struct ranges wanted, ahead;
    struct contents file;
    struct waiter *waiter;
    PyObject *streams, *packed;

    if (!PyArg_ParseTuple(args, "O!KKSKw*", &streams_type, &streams, &node, &size, &packed, &offset, &buffer))
        return NULL;
    if (!buffer.len || buffer.len > FUSE_IO_BYTES_MAX || offset > size || (uint64_t)buffer.len > size - offset ||
        !extents_are_valid(PyBytes_AS_STRING(packed), (size_t)PyBytes_GET_SIZE(packed)))
        return PyErr_Format(PyExc_ValueError, "a read needs extents in order, and a small range within the file");
    file = (struct contents){size, (struct extent *)PyBytes_AS_STRING(packed),
                             (size_t)PyBytes_GET_SIZE(packed) / sizeof(struct extent)};
    end = offset + (uint64_t)buffer.len;
    wanted.count = ahead.count = ahead.room_bytes = 0;
    if (contents_ranges(&file, offset, end, &wanted) != IN_CHUNKS)
        Py_RETURN_NONE;
    if (offset || end < size) {
        struct reading read = contents_reading(&file, &engine->api, node, offset, end);

        contents_read_ahead(&file, &engine->api, &((Streams *)streams)->streams, &read, &ahead);
    }
    if (!(waiter = waiter_new(buffer.buf)))
        return PyErr_NoMemory();
    return read_and_wait(engine, &wanted, &ahead, waiter);
}
