/* The part of `struct session` for creating files. Only types, so that session.h depends on no code that uses it. */
#pragma once

#include <Python.h>

#include "core/node_table.h"
#include "create/kept_files.h"
#include "create/buffered_files.h"
#include "create/bursts.h"

/* Only for Python's thread, so there is no lock. */
struct creates {
    struct node_table grants;
    struct buffered_files files;
    struct kept_files kept;
    struct bursts bursts;
    uint64_t next, end; /* reserved inode numbers */
    unsigned long long first_handle;
    uint64_t handles, created; /* how many were opened, and created */
    PyObject *taker; /* owned; takes files over. NULL: no directory is granted */
};
