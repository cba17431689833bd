/*
 * Until when the native extension may answer from leased data, and how long the kernel may cache these answers.
 */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <linux/fuse.h>
#include <stdbool.h>

/* How long leases last; 0 or less: nothing is answered here any more. */
double lease_left_s(void);

/* False: the kernel must keep no name. */
bool kernel_keeps_names(void);

/* How long the kernel may keep the name and the attributes of this answer, if leases last for so long. */
void set_entry_validity(struct fuse_entry_out *answer, double left_s);
void set_attr_validity(struct fuse_attr_out *answer, double left_s);

/* The session ends. */
void lease_clock_end(void);

extern PyMethodDef lease_clock_methods[]; /* what Python calls */
