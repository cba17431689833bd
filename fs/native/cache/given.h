/*
 * The names under which the kernel has lately got each inode. They show that another mount has moved it
 * (fs/fuse/moved_inodes.py), and describe a directory that no longer exists (fs/fuse/removed_directories.py).
 *
 * They are no cache, so no recall ends them: the kernel may hold a name long after that. All is under the records'
 * lock.
 */
#pragma once

#include "cache/state.h"
#include "core/request.h"

void given_init(struct given_names *given);

/* Call before a reply to this LOOKUP with these attributes. False: the inode may have moved, so Python must answer. */
bool given_admit(struct session *session, const struct request *request, const struct fuse_attr *attr);

/* Records what the decided reply to a request about a buffered file gives the kernel. Takes the lock. */
void given_buffered(struct session *session, const struct request *request);

/* Call when the receivers have ended. */
void given_end(struct given_names *given);

extern PyMethodDef given_methods[];
