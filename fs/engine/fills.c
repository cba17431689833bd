/* The type Sink: a buffer of Python that the engine fills (sinks.h). */
#include "module.h"

#include <unistd.h>

typedef struct {
    PyObject_HEAD
    Py_buffer buffer;
    struct sink *sink; /* NULL: it has ended */
    pid_t pid;
} Sink;

static PyObject *method_end(PyObject *object, PyObject *Py_UNUSED(args))
{
    Sink *self = (Sink *)object;
    bool is_filled = false;

    /* A forked process has no workers, but may have inherited the lock from one. */
    if (self->sink && self->pid == getpid()) {
        is_filled = sink_end(self->sink);
        sink_release(self->sink);
    }
    self->sink = NULL;
    PyBuffer_Release(&self->buffer);
    return PyBool_FromLong(is_filled);
}

static void sink_free(PyObject *self)
{
    Py_DECREF(method_end(self, NULL));
    PyObject_Free(self);
}

PyTypeObject sink_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_read_engine.Sink",
    .tp_basicsize = sizeof(Sink),
    .tp_dealloc = sink_free,
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_methods = (PyMethodDef[]){{"end", method_end, METH_NOARGS, NULL}, {NULL, NULL, 0, NULL}},
};

PyObject *method_fill(PyObject *self, PyObject *args)
{
    PyObject *packed, *buffer;
    const struct range *range;
    Py_ssize_t ticket;
    int bypasses_cache;
    Sink *made;

    if (!PyArg_ParseTuple(args, "nSOp", &ticket, &packed, &buffer, &bypasses_cache) ||
        !(made = (Sink *)PyType_GenericAlloc(&sink_type, 0)))
        return NULL;
    if (PyObject_GetBuffer(buffer, &made->buffer, PyBUF_WRITABLE)) {
        Py_DECREF(made);
        return NULL;
    }
    range = (const struct range *)PyBytes_AS_STRING(packed);
    if (PyBytes_GET_SIZE(packed) != sizeof *range || made->buffer.len != range->length) {
        Py_DECREF(made);
        return PyErr_Format(PyExc_ValueError, "a sink needs one range, and a buffer of its length");
    }
    made->pid = getpid();
    made->sink = sink_new(made->buffer.buf, bypasses_cache);
    if (made->sink && engine_fill(engine_of(self), range, made->sink, (void *)ticket))
        return (PyObject *)made;
    Py_DECREF(made);
    Py_RETURN_NONE;
}
