/*
 * The extension's entries in the mount's journal (fs/handover/journal.py), which outlives the process.
 *
 * Before each reply that changes a buffered file (buffered_files.h), the file's state is appended. An entry replaces
 * the earlier ones of the same file and version, and holds until a commit of Python ends the file.
 *
 * Invariants: only Python's thread appends, between Python's steps. One store publishes a whole entry.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "create/buffered_files.h"

struct journal {
    Py_buffer memory; /* the length of the entries, and the entries. ``buf`` NULL: nothing is recorded */
    bool is_behind; /* Python has yet to record a granted directory, so no file may be created or moved */
    PyObject *catch_up; /* does that, and empties a full journal */
};

/* Whether journal_append() will succeed. */
bool journal_has_room(const struct journal *journal);

bool journal_append(struct journal *journal, const struct buffered_file *file);

/* Has Python catch up, if that keeps the request from being answered here. Call it between Python's steps, with the
 * interpreter's lock. */
void journal_catch_up(const struct journal *journal, const struct request *request);

void journal_end(struct journal *journal);

extern PyMethodDef journal_methods[];
