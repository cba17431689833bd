/* Gives the files that were created locally to Python (makes.h): those that it asks for, and those that a request
 * concerns.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>

/* Whether Python has registered the receiver of new files. Before that no file may be created. */
bool made_files_have_taker(void);

/* Call before a request goes to Python: Python takes over every file here that the request concerns. The caller holds
 * the interpreter's lock. */
void hand_over_concerned(const struct fuse_in_header *header, const void *body, size_t size);

/* Call when the session ends. Python has taken over all files before. */
void made_handover_end(void);

extern PyMethodDef made_handover_methods[]; /* the functions that Python calls */
