#include "core/session.h"

#include <string.h>

#define GROWTH 16 /* a run has room for so many times what its stream has shown */
#define SMALL_WRITE_BYTES (64 * 1024) /* shorter ones go into a bytearray, by which ChunkWriter recognises them */

/* False: it is no WRITE that a program waits for. */
static bool parse_write(const struct request *request, struct fuse_write_in *asked)
{
    if (request->header.opcode != FUSE_WRITE || !request_argument(request, asked, sizeof *asked))
        return false;
    return asked->size && asked->size == request->size - sizeof *asked && !(asked->write_flags & FUSE_WRITE_CACHE);
}

static struct write_permit *permit_of(struct gathering *gathering, uint64_t handle)
{
    for (size_t at = 0; at < gathering->permit_count; at++)
        if (gathering->permits[at].handle == handle)
            return &gathering->permits[at];
    return NULL;
}

static bool covers(const struct write_permit *permit, const struct fuse_write_in *asked)
{
    return asked->offset >= permit->start && asked->offset <= permit->end && asked->size <= permit->end - asked->offset;
}

static bool is_full(const struct gathering *gathering)
{
    return gathering->run_count == GATHERED_RUNS_MAX ||
           (gathering->run_count && gathering->bytes >= gathering->bytes_max);
}

static struct write_run *last_run_of(struct gathering *gathering, uint64_t node)
{
    for (size_t at = gathering->run_count; at--;)
        if (gathering->runs[at].node == node)
            return &gathering->runs[at];
    return NULL;
}

/* NULL: there is no memory, which Python's handler finds too. The caller may be without the interpreter's lock. */
static PyObject *new_buffer(size_t size, bool has_small_writes)
{
    PyGILState_STATE lock = PyGILState_Ensure();
    PyObject *buffer = has_small_writes ? PyByteArray_FromStringAndSize(NULL, (Py_ssize_t)size)
                                        : PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);

    PyErr_Clear();
    PyGILState_Release(lock);
    return buffer;
}

static char *bytes_of(PyObject *buffer)
{
    return PyBytes_Check(buffer) ? PyBytes_AS_STRING(buffer) : PyByteArray_AS_STRING(buffer);
}

/* Returns the run's buffer without the unused room; NULL: an exception is set. */
static PyObject *trimmed(struct write_run *run)
{
    Py_ssize_t size = (Py_ssize_t)run->size;
    int failed = PyBytes_Check(run->data) ? _PyBytes_Resize(&run->data, size) : PyByteArray_Resize(run->data, size);

    return failed ? NULL : run->data;
}

/* A run with room for the write at its end, or NULL. The gathering is not full. */
static struct write_run *run_for(struct gathering *gathering, uint64_t node, const struct fuse_write_in *asked,
                                 const struct write_permit *permit)
{
    struct write_run *run = last_run_of(gathering, node);
    bool continues = run && run->handle == asked->fh && run->offset + run->size == asked->offset;
    size_t capacity = Py_MIN(permit->window_bytes - asked->offset % permit->window_bytes, permit->end - asked->offset);
    bool were_small = !continues || run->size < (size_t)run->writes * SMALL_WRITE_BYTES;
    PyObject *data;

    if (continues && asked->size <= run->capacity - run->size)
        return run;
    if (run && !continues)
        capacity = 0; /* a program that jumps may well do so again */
    capacity = Py_MIN(capacity, GROWTH * Py_MAX(asked->size, continues ? run->size : 0));
    capacity = Py_MAX(Py_MIN(capacity, gathering->bytes_max), asked->size);
    if (!(data = new_buffer(capacity, were_small && asked->size < SMALL_WRITE_BYTES)))
        return NULL;
    run = &gathering->runs[gathering->run_count++];
    *run = (struct write_run){
        .handle = asked->fh, .node = node, .offset = asked->offset, .capacity = capacity, .data = data};
    return run;
}

bool write_permitted(struct session *session, struct request *request)
{
    struct gathering *gathering = &session->gathering;
    const struct write_permit *permit;
    struct fuse_write_in asked;
    struct write_run *run;

    if (!parse_write(request, &asked) || request->left_s <= 0 || is_full(gathering))
        return false;
    if (!(permit = permit_of(gathering, asked.fh)) || !covers(permit, &asked))
        return false;
    if (!(run = run_for(gathering, request->header.nodeid, &asked, permit)))
        return false;
    memcpy(bytes_of(run->data) + run->size, request->body + sizeof asked, asked.size);
    run->size += asked.size;
    run->writes++;
    run->written_ns = present_ns();
    gathering->bytes += asked.size;
    request->reply.write.size = asked.size;
    return reply_with(request, &request->reply.write, sizeof request->reply.write);
}

/* The writes have had their replies, so going on without their bytes would lose them silently. */
static void require(PyObject *result)
{
    if (result)
        return;
    PyErr_Print();
    Py_FatalError("writes that were accepted without Python cannot be taken over");
}

bool gathering_ask(struct session *session, struct request *request)
{
    struct gathering *gathering = &session->gathering;
    struct fuse_write_in asked;
    PyObject *done;

    if (!gathering->ask || !parse_write(request, &asked))
        return false;
    done = PyObject_CallFunction(gathering->ask, "KKIO", (unsigned long long)asked.fh, (unsigned long long)asked.offset,
                                 (unsigned int)asked.size, is_full(gathering) ? Py_True : Py_False);
    require(done);
    Py_DECREF(done);
    return true;
}

void gathering_interrupt(struct gathering *gathering, const struct request *request)
{
    PyObject *done;

    if (!gathering->permit_count || request->kind->concerns == NO_FILE)
        return;
    require(done = PyObject_CallNoArgs(gathering->end));
    Py_DECREF(done);
}

static void clear(struct gathering *gathering)
{
    for (size_t at = 0; at < gathering->run_count; at++)
        Py_DECREF(gathering->runs[at].data);
    gathering->run_count = 0;
    gathering->permit_count = 0;
    gathering->bytes = 0;
}

void gathering_end(struct gathering *gathering)
{
    clear(gathering);
    Py_CLEAR(gathering->ask);
    Py_CLEAR(gathering->end);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *on_writes(PyObject *module, PyObject *args)
{
    struct gathering *gathering = &session_of(module)->gathering;
    PyObject *ask, *end;

    if (!PyArg_ParseTuple(args, "OO", &ask, &end))
        return NULL;
    Py_XSETREF(gathering->ask, Py_NewRef(ask));
    Py_XSETREF(gathering->end, Py_NewRef(end));
    Py_RETURN_NONE;
}

static PyObject *permit_writes(PyObject *module, PyObject *args)
{
    struct gathering *gathering = &session_of(module)->gathering;
    unsigned long long handle, start, end, window_bytes, bytes_max;
    struct write_permit *permit;

    if (!PyArg_ParseTuple(args, "KKKKK", &handle, &start, &end, &window_bytes, &bytes_max))
        return NULL;
    if (!gathering->end || !window_bytes)
        return PyErr_Format(PyExc_ValueError, "a permit needs on_writes() and a window");
    if (!(permit = permit_of(gathering, handle)) && gathering->permit_count < GATHERED_HANDLES_MAX)
        permit = &gathering->permits[gathering->permit_count++];
    if (permit)
        *permit = (struct write_permit){handle, start, end, window_bytes};
    gathering->bytes_max = bytes_max;
    Py_RETURN_NONE;
}

static PyObject *take_writes(PyObject *module, PyObject *Py_UNUSED(nothing))
{
    struct gathering *gathering = &session_of(module)->gathering;
    PyObject *list = PyList_New((Py_ssize_t)gathering->run_count), *one;

    require(list);
    for (size_t at = 0; at < gathering->run_count; at++) {
        struct write_run *run = &gathering->runs[at];

        require(trimmed(run));
        require(one = Py_BuildValue("KKOIL", (unsigned long long)run->handle, (unsigned long long)run->offset,
                                    run->data, run->writes, (long long)run->written_ns));
        PyList_SET_ITEM(list, (Py_ssize_t)at, one);
    }
    clear(gathering);
    return list;
}

PyMethodDef gathering_methods[] = {
    {"on_writes", on_writes, METH_VARARGS, NULL},
    {"permit_writes", permit_writes, METH_VARARGS, NULL},
    {"take_writes", take_writes, METH_NOARGS, NULL},
    {0},
};
