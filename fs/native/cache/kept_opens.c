#include "cache/kept_opens.h"

static Py_buffer memory; /* buf NULL: opens are not recorded */

bool opens_are_kept(void)
{
    return memory.buf != NULL;
}

/* The kernel counts its requests in steps of two. Volatile: the process may be killed between any two stores. */
static volatile struct kept_open *place_of(uint64_t handle)
{
    return (struct kept_open *)memory.buf + (handle >> 1) % ((size_t)memory.len / sizeof(struct kept_open));
}

bool keep_open(uint64_t handle, uint64_t node)
{
    volatile struct kept_open *place = place_of(handle);

    if (place->handle)
        return false;
    place->node = node;
    place->handle = handle;
    return true;
}

bool drop_kept_open(uint64_t handle)
{
    volatile struct kept_open *place = place_of(handle);

    if (place->handle != handle)
        return false;
    place->handle = 0;
    return true;
}

void kept_opens_end(void)
{
    if (memory.buf)
        PyBuffer_Release(&memory);
    memory.buf = NULL;
}

static PyObject *keep_opens(PyObject *Py_UNUSED(self), PyObject *args)
{
    Py_buffer given;

    if (!PyArg_ParseTuple(args, "w*", &given))
        return NULL;
    if ((size_t)given.len < sizeof(struct kept_open) || (uintptr_t)given.buf % _Alignof(struct kept_open)) {
        PyBuffer_Release(&given);
        return PyErr_Format(PyExc_ValueError, "memory: an aligned array of at least one handle");
    }
    kept_opens_end();
    memory = given;
    Py_RETURN_NONE;
}

PyMethodDef kept_opens_methods[] = {
    {"keep_opens", keep_opens, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
