/*
 * Passes READs to the read engine (docs/internals/data_path.md, "The read engine").
 *
 * The extents are those of a loaded file (loaded.h), or those that Python has offered here. Python withdraws both
 * before the file changes or its lease ends. A READ that does not lie entirely in such extents goes to Python.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>

#include "read/contents.h"

/* Returns false if Python has to answer the request. */
bool read_from_chunks(const struct fuse_in_header *header, const void *body, size_t size);

/* Has the engine fetch the ranges into its cache. This is a hint. */
void reads_prefetch(const struct range *ranges, size_t count);

/* Writes a READ that the engine has returned to ``message``, which has room for any request, as if the kernel sent it
 * again. Returns its size; 0: there is none. */
size_t read_returned(void *message);

/* Call when the session ends, while replies can still be sent. */
void reads_end(void);

extern PyMethodDef reads_methods[]; /* the functions that Python calls */
