/*
 * Answers LOOKUP of names, and GETATTR of inodes, that Python has offered.
 *
 * A kernel that keeps no names (before Linux 6.16) asks for each name of a path at each use, so what Python has
 * answered once is offered, and answered here from then on. Any other kernel keeps the answer: for it only names are
 * offered that it has not asked for yet, and each is removed once it was looked up. The attributes stay: the kernel
 * asks for them again after a read.
 *
 * A name and the attributes of the inode that it leads to (node_attributes.h) are offered and withdrawn separately. A
 * name without attributes is Python's to answer.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define OFFERED_NAMES_MAX 262144 /* beyond this, the least recently used names are evicted */

/* Return false if Python has to answer the request. */
bool lookup_here(const struct fuse_in_header *header, const void *body, size_t size);
bool stat_here(const struct fuse_in_header *header, const void *body, size_t size);

/* Call when a local create has changed the name. */
void names_forget(uint64_t parent, const char *bytes, size_t length);

/* Updates the directory's attributes, if they are here, for one file less. */
void names_count_unlinked(uint64_t parent, uint64_t at_ns);

/* Call when the session ends. */
void names_end(void);

extern PyMethodDef names_methods[]; /* the functions that Python calls */
