#include "read/read_log.h"

#include "core/lists.h"

void read_log_note(struct read_log *log, struct request *request, const struct fuse_read_in *asked)
{
    if (log->count == SEEN_MAX || !asked->offset)
        return;
    log->seen[log->count++] = (struct seen){request->header.nodeid, asked->offset};
    if (!log->has_woken) {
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
        list_append(&list, Py_BuildValue("KK", seen->node, seen->offset));
    return list;
}
