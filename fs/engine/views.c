/* Gives Python the bytes of runs without a copy: a view keeps its run in memory, also after it was evicted. */
#include "module.h"

#define DEGRADED_MS 30000

typedef struct {
    PyObject_HEAD
    PyObject *owner;
    struct run *run;
    size_t offset, length;
} View;

static int view_get_buffer(PyObject *self, Py_buffer *buffer, int flags)
{
    View *view = (View *)self;

    return PyBuffer_FillInfo(buffer, self, view->run->data + view->offset, (Py_ssize_t)view->length, 1, flags);
}

static void release(PyObject *owner, struct run *run)
{
    struct engine *engine = locked(owner);

    run_release(engine, run);
    engine_unlock(engine);
}

static void view_free(PyObject *self)
{
    release(((View *)self)->owner, ((View *)self)->run);
    Py_DECREF(((View *)self)->owner);
    PyObject_Free(self);
}

PyTypeObject view_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_read_engine.View",
    .tp_basicsize = sizeof(View),
    .tp_dealloc = view_free,
    .tp_as_buffer = &(PyBufferProcs){view_get_buffer, NULL},
    .tp_flags = Py_TPFLAGS_DEFAULT,
};

/* Takes over one use of the run. */
static PyObject *memoryview_of(PyObject *owner, struct run *run, size_t offset, size_t length)
{
    View *view = PyObject_New(View, &view_type);
    PyObject *memory;

    if (!view) {
        release(owner, run);
        return NULL;
    }
    view->owner = Py_NewRef(owner);
    view->run = run;
    view->offset = offset;
    view->length = length;
    memory = PyMemoryView_FromObject((PyObject *)view);
    Py_DECREF(view);
    return memory;
}

/* Frees a request whose runs have all ended. */
static PyObject *result_of(PyObject *self, struct request *request)
{
    PyObject *all = PyList_New(0);
    const struct part *part = request->parts;

    for (size_t range = 0; range < request->ranges; range++) {
        PyObject *views = PyList_New(0);

        for (; part < request->parts + request->count && part->range == range; part++) {
            if (part->run->state == READY)
                append(&views, memoryview_of(self, part->run, part->offset, part->length));
            else
                release(self, part->run);
        }
        append(&all, views);
    }
    free(request);
    return all;
}

PyObject *method_submit(PyObject *self, PyObject *args)
{
    Py_ssize_t ticket;
    PyObject *ranges; /* the contents of bytes are aligned for any of the fields */
    struct engine *engine;
    struct request *request;
    bool is_pending = false;
    int is_ahead = false;

    if (!PyArg_ParseTuple(args, "nS|p", &ticket, &ranges, &is_ahead))
        return NULL;
    engine = locked(self);
    request = request_begin(engine, (void *)PyBytes_AS_STRING(ranges), PyBytes_GET_SIZE(ranges) / sizeof(struct range),
                            is_ahead ? AHEAD : FOR_PYTHON, NULL);
    if (request) {
        request->context = (void *)ticket;
        is_pending = request->pending;
        for (size_t i = 0; i < request->count; i++)
            cache_use(engine, request->parts[i].run, 0);
    }
    engine_unlock(engine);
    if (!request)
        return PyErr_NoMemory();
    return is_pending ? Py_NewRef(Py_None) : result_of(self, request);
}

PyObject *method_finished(PyObject *self, PyObject *Py_UNUSED(args))
{
    PyObject *list = PyList_New(0);
    struct engine *engine = locked(self);
    struct request *request = STAILQ_FIRST(&engine->finished), *next;

    STAILQ_INIT(&engine->finished);
    engine->python = NO_NEWS;
    engine_unlock(engine);
    for (; request; request = next) {
        Py_ssize_t ticket = (Py_ssize_t)request->context;

        next = STAILQ_NEXT(request, in_list);
        append(&list, Py_BuildValue("nN", ticket, result_of(self, request)));
    }
    return list;
}

static bool parse_span(PyObject *args, struct range *of, unsigned *start, unsigned *end)
{
    unsigned long long chunk = 0;
    bool is_parsed = PyArg_ParseTuple(args, "KbII", &chunk, &of->fragment, start, end);

    of->chunk = chunk;
    return is_parsed;
}

PyObject *method_peek(PyObject *self, PyObject *args)
{
    struct range of;
    unsigned start, end;
    struct engine *engine;
    struct run *run;

    if (!parse_span(args, &of, &start, &end))
        return NULL;
    engine = locked(self);
    run = start < end ? cache_find(engine, &of, start) : NULL;
    if (run && run->state == READY) {
        run_retain(engine, run);
        cache_use(engine, run, 0);
    } else {
        run = NULL;
    }
    engine_unlock(engine);
    if (!run)
        Py_RETURN_NONE;
    return memoryview_of(self, run, start - run->at.offset, smaller(end, run->at.offset + run->at.length) - start);
}

PyObject *method_spend(PyObject *self, PyObject *args)
{
    struct range of;
    unsigned start, end;
    struct engine *engine;

    if (!parse_span(args, &of, &start, &end))
        return NULL;
    engine = locked(self);
    for (struct run *run; start < end && (run = cache_find(engine, &of, start));) {
        unsigned length = (unsigned)smaller(end, run->at.offset + run->at.length) - start;

        cache_use(engine, run, length);
        start += length;
    }
    engine_unlock(engine);
    Py_RETURN_NONE;
}

/* Blocks that the engine has, or is fetching, stay as they are. */
static void put(struct engine *engine, const struct range *of, const char *bytes, enum shelf shelf)
{
    for (size_t at = of->offset; at < of->chunk_bytes && !engine->is_closed;) {
        struct run *found = cache_find(engine, of, at);
        struct run *run = found ? found : cache_add(engine, of, at, BLOCK_BYTES);
        char *buffer;

        if (!run)
            return;
        at = run->at.offset + run->at.length;
        if (found)
            continue;
        engine_unlock(engine);
        buffer = buffer_take(&engine->buffers, run->at.length);
        if (buffer)
            memcpy(buffer, bytes + (run->at.offset - of->offset), run->at.length);
        engine_lock(engine);
        cache_fill(engine, run, buffer, shelf);
    }
}

PyObject *method_put(PyObject *self, PyObject *args)
{
    struct range of = {0};
    unsigned long long chunk;
    Py_buffer data;
    int is_written;

    if (!PyArg_ParseTuple(args, "KbIy*p", &chunk, &of.fragment, &of.offset, &data, &is_written))
        return NULL;
    of.chunk = chunk;
    of.length = (uint32_t)smaller((size_t)data.len, UINT32_MAX);
    of.chunk_bytes = of.offset + of.length;
    if (range_is_valid(&of) && !(of.offset % BLOCK_BYTES)) {
        struct engine *engine = locked(self);

        if (of.fragment && !is_written)
            engine->degraded_until_ms = stream_now_ms() + DEGRADED_MS;
        put(engine, &of, data.buf, is_written ? WRITTEN : FETCHED);
        engine_unlock(engine);
    }
    PyBuffer_Release(&data);
    Py_RETURN_NONE;
}
