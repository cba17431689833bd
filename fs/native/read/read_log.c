#include "read/read_log.h"

#include <sys/eventfd.h>

#define SEEN_MAX 128
#define LARGE_BYTES (256u << 10) /* smaller READs of offered extents are not recorded, nor the first of a file */
#define WAKE_AT 16 /* READs, if all are of offered extents */

static struct {
    struct seen {
        uint64_t node, offset;
        uint32_t size, pid;
        bool is_offered;
    } seen[SEEN_MAX];
    size_t count;
    int wake;
    bool has_woken;
} reads = {.wake = -1};

void read_log_over(int wake)
{
    reads.wake = wake;
    reads.count = 0;
    reads.has_woken = false;
}

void read_log_note(const struct read_request *request, bool is_offered)
{
    const struct fuse_read_in *body = &request->body;

    if (reads.wake < 0 || reads.count == SEEN_MAX || !body->offset || (is_offered && body->size < LARGE_BYTES))
        return;
    reads.seen[reads.count++] =
        (struct seen){request->header.nodeid, body->offset, body->size, request->header.pid, is_offered};
    if (!reads.has_woken && (!is_offered || reads.count >= WAKE_AT))
        reads.has_woken = !eventfd_write(reads.wake, 1);
}

PyObject *read_log_take(void)
{
    PyObject *list = PyList_New((Py_ssize_t)reads.count);

    for (size_t i = 0; list && i < reads.count; i++) {
        const struct seen *seen = &reads.seen[i];
        PyObject *fields = Py_BuildValue("KKIIO", (unsigned long long)seen->node, (unsigned long long)seen->offset,
                                         seen->size, seen->pid, seen->is_offered ? Py_True : Py_False);

        if (fields)
            PyList_SET_ITEM(list, (Py_ssize_t)i, fields);
        else
            Py_CLEAR(list);
    }
    read_log_over(reads.wake);
    return list;
}
