/*
 * Ends records, or parts of them. Python's thread does that in four steps:
 *
 * 1. Select the records, without the lock.
 * 2. Disable them, in one step for the handlers: a request sees all of them or none.
 * 3. Wait until the replies about these inodes that were decided before are written, or are with the read engine. So
 *    a notification of the kernel that follows cannot overtake them.
 * 4. Free the records, and give their counts of opens to Python.
 */
#pragma once

#include <Python.h>

#include <stdint.h>

struct session;

/* For a directory whose grant begins or ends (granted.h). Needs neither memory nor the interpreter's lock. */
void invalidate_attributes(struct session *session, uint64_t node);

extern PyMethodDef invalidate_methods[];
