/*
 * Records when threads of programs last sent a request. A thread that sends another request has received, and the
 * kernel has processed, the reply to its previous one. Python uses that in fs/meta/listings_in_flight.py and
 * fs/fuse/entries_in_flight.py.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>

#define ASKERS_MAX 16384 /* threads */

/* Call for every synchronous request (requests.h). */
void asker_heard(const struct fuse_in_header *header);

/* Call before a reply from which the kernel may build this inode. False: it is not tracked, and must not be cached. */
bool asker_gets(const struct fuse_in_header *header, uint64_t node);

/* Call when the session ends. */
void askers_end(void);

extern PyMethodDef askers_methods[]; /* the functions that Python calls */
