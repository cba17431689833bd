/* Gives the files that were created locally to Python (creates.h): the places of the closed ones for its queue, and the
 * files that it adopts.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "create/buffered_files.h"

/* Call before a request goes to Python: Python adopts every file here that the request concerns. The caller holds
 * the interpreter's lock. */
void hand_over_concerned(struct session *session, const struct request *request);

/* The fields of `Buffered` in fs/native/interface.py. NULL: an exception is set. */
PyObject *buffered_tuple(const struct buffered_file *file);

extern PyMethodDef buffered_handover_methods[];
