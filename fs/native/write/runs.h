/* The memory of gathered writes. It is allocated without the interpreter's lock, and Python views it without a copy. */
#pragma once

#include <Python.h>

#include <stdbool.h>

#include "write/slabs.h"

/* Consecutive bytes of one handle. */
struct write_run {
    uint64_t handle, node, offset;
    size_t size, capacity;
    unsigned writes;
    int64_t written_ns; /* by present_ns(), of the last write */
    char *data; /* owned: from malloc(), or in ``slab`` */
    struct slab *slab; /* or NULL */
};

void run_free(struct write_run *run);

/* The tuple of take_writes() in interface.py, which owns the run's memory from now on. NULL: an exception is set. */
PyObject *run_give(struct write_run *run);
