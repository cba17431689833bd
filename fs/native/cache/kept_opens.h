/*
 * The handles that were opened here, in memory that outlives the process: a successor has to know which files are open.
 *
 * The memory is an array of struct kept_open, which fs/handover/handles.py reads. A handle is made of the kernel's
 * number of its OPEN, and has one place in the array. It is written before the reply to OPEN, and cleared before the
 * reply to RELEASE.
 */
#pragma once

#include <Python.h>

#include <stdbool.h>
#include <stdint.h>

#define UNIQUE_RESENT ((uint64_t)1 << 63) /* FUSE_UNIQUE_RESEND of linux/fuse.h, which older headers lack */

struct kept_open {
    uint64_t handle; /* 0: the slot is free */
    uint64_t node;
};

/* Both need the records' lock. */
bool keep_open(const Py_buffer *memory, uint64_t handle, uint64_t node); /* false: its slot is in use */
bool drop_kept_open(const Py_buffer *memory, uint64_t handle); /* false: it is not recorded */
