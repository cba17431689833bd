/*
 * Answers READ of large files (docs/internals/data_path.md, "Without Python").
 *
 * Python offers the positions of a file's pieces, and withdraws them before the file changes or its lease ends. It also
 * hands over their sources for a while: descriptors of segments, and connections to chunkservers (lines.h). A READ that
 * lies entirely in offered pieces with a source goes to a thread (readers.h), unless Python would fetch it better
 * (scattered.h). All others go to Python.
 */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>

/* Returns false if Python has to answer the request. */
bool read_from_disk(const struct fuse_in_header *header, const void *body, size_t size);

/* Writes a READ that the threads have returned to ``message``, which has room for any request, as if the kernel sent it again.
 * Returns its size; 0: there is none. */
size_t read_returned(void *message);

/* Call when the session ends. Call this while replies can still be sent. */
void reads_end(void);

extern PyMethodDef reads_methods[]; /* the functions that Python calls */
