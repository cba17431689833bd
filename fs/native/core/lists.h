/* Builds lists for Python. */
#pragma once

#include <Python.h>

/* Takes the reference to ``item``, which may be NULL. After a failure ``*list`` is NULL, and an exception is set. */
static inline void list_append(PyObject **list, PyObject *item)
{
    if (*list && (!item || PyList_Append(*list, item)))
        Py_CLEAR(*list);
    Py_XDECREF(item);
}
