/*
 * What the kernel still has of files that were loaded, and that Python never knew. No request is answered from this.
 * Only for Python's thread.
 */
#pragma once

#include "cache/state.h"

/* Also initializes one that is all zeros. */
void unloaded_clear(struct unloaded *unloaded);

/* False: there is no memory. */
bool unloaded_add(struct unloaded *unloaded, const struct inode_record *file);

extern PyMethodDef unloaded_methods[];
