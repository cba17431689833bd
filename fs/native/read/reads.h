/*
 * Answers READ of large files (docs/internals/data_path.md, "Without Python").
 *
 * Python offers where the pieces of a file lie, and withdraws them before the file changes or its lease ends. It lends the
 * descriptors of segments and connections to chunkservers (lines.h), for a while. A READ whose bytes are all in offered pieces
 * with a lent source goes to a thread (readers.h), unless Python would fetch it better (scattered.h); any other goes to Python.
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

/* The session ends. Call this while replies can still be sent. */
void reads_end(void);

extern PyMethodDef reads_methods[]; /* what Python calls */
