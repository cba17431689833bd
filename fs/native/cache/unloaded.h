/*
 * What the kernel still has of files that were loaded, and that Python never knew. No request is answered from this.
 * Only for Python's thread.
 */
#pragma once

#include "cache/records.h"
#include "core/node_table.h"

struct unloaded {
    /* Inodes whose attributes it may cache: Python invalidates them if the leases end early. The older set is dropped
     * once all its replies have expired. */
    struct shown {
        struct node_table nodes;
        uint32_t until_s;
    } older, newer;
    struct node_table references; /* where it reports no opens (fs/fuse/kernel_inodes.py) */
};

/* Also initializes one that is all zeros. */
void unloaded_clear(struct unloaded *unloaded);

/* False: there is no memory. */
bool unloaded_add(struct unloaded *unloaded, const struct inode_record *file, unsigned references);

extern PyMethodDef unloaded_methods[];
