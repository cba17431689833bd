/*
 * The access control lists of inodes whose attributes the extension has. Linux drops an inode's list whenever its name
 * has expired, and asks again for all users but the owner. A data set has few different lists, so each is stored once.
 */
#pragma once

#include "cache/records.h"
#include "core/request.h"

/* For Python's thread: the list's index in ``records->acls``. An inode without one has the empty list. 0: no room. */
uint16_t acl_index(struct records *records, const char *bytes, size_t size);

/* With the lock: answers a GETXATTR for the list. */
bool answer_acl(struct session *session, struct request *request, const struct fuse_getxattr_in *asked);

PyObject *offer_acl(PyObject *module, PyObject *args);
