/*
 * The rights of shared directories (fs/meta/shared_inodes.py). The kernel may not cache them, so it asks for them in
 * every path that leads through one, and its request is the same as for stat(2).
 *
 * Only the leader knows the times. But a thread that keeps changing names would then wait for it several times for
 * each. So it is answered here, for the directories that this mount has changed during its present **run** of changes.
 * Another mount may have changed them since, so each answer is a microsecond later than the last one. They count up to
 * the time of this mount's last change, which the leader will show, too: so no time goes back. For a long run, Python
 * lets them count up to a time from the leader in the same way.
 *
 * Python takes the times back when it withdraws the offer, so only one side shows times at any moment. The table is
 * under the records' lock; only Python's thread links.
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
    long long ctime_ns, shown_ns; /* these three are as in Python's Times */
    double changed_s;
};

/* Any thread, for each request. A run ends with a pause, and when its thread opens a directory: it may compare times.
 */
void shared_heard(const struct request *request);

/* With the lock. NULL: it is not offered, or the leases have expired. */
struct shared_directory *shared_find(const struct session *session, const struct request *request, uint64_t node);

handler answer_shared_getattr;

/* Counts a buffered file in the size and the times of its directory, if that is offered. Returns the time of the
 * change, which is ``at_ns`` or later. Only for Python's thread. */
int64_t shared_count_entry(struct session *session, uint64_t node, int change, int64_t at_ns);

extern PyMethodDef shared_methods[];
