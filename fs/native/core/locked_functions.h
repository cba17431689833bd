/* Makes Python call the functions of the extension's tables with tables_lock(), so that none can forget it. */
#pragma once

#include <Python.h>

#include <stdbool.h>

/* As PyModule_AddFunctions(), for METH_VARARGS and METH_NOARGS. False: an exception is set. */
bool add_locked_functions(PyObject *module, const PyMethodDef *functions);
