/*
 * Reports READs of large files to Python in batches, so that it can decide what to offer (fs/fuse/native_reads.py) and
 * what to load (fs/fuse/mapped_files.py). These are hints: what does not fit is dropped.
 */
#pragma once

#include <Python.h>

#include <stdbool.h>

#include "read/in_flight.h"

/* ``wake`` is an eventfd, which is signalled when the log has entries; -1: nothing is recorded any more. */
void read_log_over(int wake);

void read_log_note(const struct read_request *request, bool is_offered);

/* A list of the fields of `Seen` in fs/native/read_interface.py, in order; the log is empty afterwards. */
PyObject *read_log_take(void);
