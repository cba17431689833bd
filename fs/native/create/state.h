/* The part of `struct session` for creating files. Only types, so that session.h depends on no code that uses it. */
#pragma once

#include <Python.h>

#include "transport/native/constants.h"
#include "core/node_table.h"
#include "create/buffered_files.h"
#include "create/bursts.h"
#include "create/journal.h"

/* Users, or groups, whose quotas have ample room (mds/client/ample_owners.py). */
struct ample_ids {
    size_t count;
    uint32_t ids[OWNERS_MAX];
};

/* Only for Python's thread, so there is no lock. */
struct creates {
    struct node_table grants;
    struct buffered_files files;
    struct journal journal;
    struct bursts bursts;
    bool limits_owners; /* only these may own a file here */
    struct ample_ids users, groups;
    uint64_t next, end; /* reserved inode numbers */
    unsigned long long first_handle;
    uint64_t handles, created; /* how many were opened, and created */
    PyObject *taker; /* owned; takes files over. NULL: no directory is granted */
};
