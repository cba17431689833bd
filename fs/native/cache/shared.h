/*
 * The rights of shared directories, and their running times (fs/meta/shared_inodes.py). The kernel may cache neither,
 * so it asks for them in every path that leads through one.
 *
 * Each answer advances the directory's time and uses up one stat. Python takes both back when it withdraws the offer,
 * so only one side shows times at any moment. The table is under the records' lock; only Python's thread links.
 */
#pragma once

#include <Python.h>

#include "core/hash_table.h"
#include "core/request.h"

struct shared_directory {
    struct hash_link link;
    uint64_t node;
    struct fuse_attr attr;
    bool is_bare;
    long long leader_ns; /* the leader's clock showed this between the next two */
    double sent_s, received_s, until_s;
    long long shown_ns;
    unsigned stats_left;
};

/* With the lock. NULL: it is not offered, or the leases have expired. */
struct shared_directory *shared_find(const struct session *session, const struct request *request, uint64_t node);

handler answer_shared_getattr;

/* Counts a buffered file in the size of its directory, if that is offered. Only for Python's thread. */
void shared_count_entry(struct session *session, uint64_t node, int change);

extern PyMethodDef shared_methods[];
