/*
 * Creates files without a request to Python, in directories under a write lease (fs/pending/local_create.py).
 *
 * Python grants such a directory together with every name that exists in it or may exist: any other name does not. So
 * LOOKUP of other names is answered here, and CREATE takes one of the inode numbers that Python has provided.
 * Sequential writes and the close are handled here too (made_requests.h), until Python takes the file over
 * (made_handover.h): shortly after the close, when the file stays open for long, and before any other request that
 * concerns it. From then on Python handles the file as if it had created it.
 *
 * Invariant: Python never carries out a request that concerns a file in this table. concerned() finds these files, and
 * Python takes them over before it sees the request.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* LOOKUP of a name that does not exist. Returns false if Python has to answer the request; so does the next. */
bool deny_here(const struct fuse_in_header *header, const void *body, size_t size);

/* CREATE. */
bool make_here(const struct fuse_in_header *header, const void *body, size_t size);

/* Call when the session ends. Python has taken over all files before. */
void makes_end(void);

extern PyMethodDef makes_methods[]; /* the functions that Python calls */
