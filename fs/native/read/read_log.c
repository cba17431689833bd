#include "read/read_log.h"

#include "core/lists.h"

#define LARGE_BYTES (256u << 10) /* smaller READs of offered extents are not recorded, nor the first of a file */
#define WAKE_AT 16 /* READs, if all are of offered extents */

void read_log_note(struct read_log *log, struct request *request, const struct fuse_read_in *asked, bool is_offered)
{
    if (log->count == SEEN_MAX || !asked->offset || (is_offered && asked->size < LARGE_BYTES))
        return;
    log->seen[log->count++] =
        (struct seen){request->header.nodeid, asked->offset, asked->size, request->header.pid, is_offered};
    if (!log->has_woken && (!is_offered || log->count >= WAKE_AT)) {
        log->has_woken = true;
        request->wake = log->wake;
    }
}

PyObject *read_log_take(struct read_log *log, struct mutex *lock)
{
    PyObject *list = PyList_New(0);
    struct read_log taken;

    mutex_lock(lock);
    taken = *log;
    log->count = 0;
    log->has_woken = false;
    mutex_unlock(lock);
    for (const struct seen *seen = taken.seen; seen < taken.seen + taken.count; seen++)
        list_append(&list, Py_BuildValue("KKIIN", seen->node, seen->offset, seen->size, seen->pid,
                                         PyBool_FromLong(seen->is_offered)));
    return list;
}
