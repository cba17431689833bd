/* The type Loan: a buffer of Python that the engine fills (loans.h). */
#include "module.h"

#include <unistd.h>

typedef struct {
    PyObject_HEAD
    Py_buffer buffer;
    struct loan *loan; /* NULL: it has ended */
    pid_t pid;
} Loan;

static PyObject *method_end(PyObject *object, PyObject *Py_UNUSED(args))
{
    Loan *self = (Loan *)object;
    bool is_filled = false;

    /* A forked process has no workers, but may have inherited the lock from one. */
    if (self->loan && self->pid == getpid()) {
        if (loan_enter(self->loan)) {
            self->loan->state = UNFILLED;
            loan_leave(self->loan);
        }
        is_filled = self->loan->state == FILLED;
        loan_release(self->loan);
    }
    self->loan = NULL;
    PyBuffer_Release(&self->buffer);
    return PyBool_FromLong(is_filled);
}

static void loan_free(PyObject *self)
{
    Py_DECREF(method_end(self, NULL));
    PyObject_Free(self);
}

PyTypeObject loan_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_read_engine.Loan",
    .tp_basicsize = sizeof(Loan),
    .tp_dealloc = loan_free,
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_methods = (PyMethodDef[]){{"end", method_end, METH_NOARGS, NULL}, {NULL, NULL, 0, NULL}},
};

PyObject *method_lend(PyObject *self, PyObject *args)
{
    PyObject *packed, *buffer;
    const struct range *range;
    Py_ssize_t ticket;
    int bypasses_cache;
    Loan *lent;

    if (!PyArg_ParseTuple(args, "nSOp", &ticket, &packed, &buffer, &bypasses_cache) ||
        !(lent = (Loan *)PyType_GenericAlloc(&loan_type, 0)))
        return NULL;
    if (PyObject_GetBuffer(buffer, &lent->buffer, PyBUF_WRITABLE)) {
        Py_DECREF(lent);
        return NULL;
    }
    range = (const struct range *)PyBytes_AS_STRING(packed);
    if (PyBytes_GET_SIZE(packed) != sizeof *range || lent->buffer.len != range->length) {
        Py_DECREF(lent);
        return PyErr_Format(PyExc_ValueError, "a loan needs one range, and a buffer of its length");
    }
    lent->pid = getpid();
    lent->loan = loan_new(lent->buffer.buf, bypasses_cache);
    if (lent->loan && engine_fill(engine_of(self), range, lent->loan, (void *)ticket))
        return (PyObject *)lent;
    Py_DECREF(lent);
    Py_RETURN_NONE;
}
