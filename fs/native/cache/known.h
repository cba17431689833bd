/*
 * Reads Python's own tables (`Known` in fs/native/miss_interface.py), to decide whether a reply may be loaded. So no
 * copy of them can be outdated. They are dicts and sets of numbers and bytes, so no Python code runs.
 *
 * Only for Python's thread, with the interpreter's lock, when Python is not changing them. No function leaves an
 * exception: after a failure the file is left to Python.
 */
#pragma once

#include "cache/loaded.h"
#include "cache/state.h"

/* A new reference to the lease under which a reader may be asked for this name. NULL: Python has to look it up. */
PyObject *known_lease(const struct known *known, uint64_t directory, const char *name, size_t length, uint64_t *index);

/* As LeasedDirectories.covers() in fs/meta/leased_directories.py. */
bool known_covers(const struct known *known, PyObject *lease, uint64_t ino);

/* Whether Python has nothing to compare the file with. Sets ``keep``. */
bool known_admits(const struct known *known, struct fetched *file);

void known_end(struct known *known);

extern PyMethodDef known_methods[];
