#include "core/locked_functions.h"

#include "core/receivers.h"

static PyObject *call_locked(PyObject *capsule, PyObject *args)
{
    const PyMethodDef *function = PyCapsule_GetPointer(capsule, NULL);
    PyObject *result;

    tables_lock();
    result = function->ml_meth(NULL, args);
    tables_unlock();
    return result;
}

bool add_locked_functions(PyObject *module, const PyMethodDef *functions)
{
    for (; functions->ml_name; functions++) {
        PyMethodDef *locked = PyMem_Malloc(sizeof *locked); /* lasts as long as the process, like the module */
        PyObject *capsule = locked ? PyCapsule_New((void *)functions, NULL, NULL) : PyErr_NoMemory(), *function = NULL;
        int failure;

        if (capsule) {
            *locked = *functions;
            locked->ml_meth = call_locked;
            function = PyCFunction_New(locked, capsule);
        }
        failure = PyModule_AddObjectRef(module, functions->ml_name, function);
        Py_XDECREF(function);
        Py_XDECREF(capsule);
        if (failure)
            return false;
    }
    return true;
}
