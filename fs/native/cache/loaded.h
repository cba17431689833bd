/*
 * Files that a miss or a prefetch has loaded; Python keeps nothing (fs/vfs/loaded_files.py). The records of such a
 * file and of one of its names have all that LOOKUP, GETATTR, GETXATTR, OPEN and READ need, and end together.
 *
 * Python invalidates the file whenever it has anything to do with its inode or that name, and then asks the leader as
 * for any other file.
 */
#pragma once

#include "cache/records.h"
#include "core/request.h"

/* The arguments of load() in fs/native/interface.py. */
struct fetched {
    uint64_t parent, data_version;
    const char *name, *data, *acl;
    const struct extent *extents;
    size_t length, data_bytes, acl_bytes, extents_count;
    struct fuse_attr attr;
    bool keep, is_bare, in_cache, is_marked, is_watched;
};

/* For Python's thread. */
void loaded_put(struct session *session, const struct fetched *fetched);

/* With the lock: the request opens the file. */
void loaded_opened(struct session *session, struct request *request, const struct inode_record *file);

extern PyMethodDef loaded_methods[];
