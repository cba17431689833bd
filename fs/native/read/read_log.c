#include "read/read_log.h"

#include <sys/eventfd.h>

#define SEEN_MAX 128
#define OFFSET_MIN (1u << 20)    /* small files have no such READs, and cost nothing here */
#define LARGE_BYTES (256u << 10) /* smaller READs that the extension has answered are not recorded */
#define WAKE_AT 16               /* READs, if the extension has answered all of them */

static struct {
    struct seen {
        uint64_t node, offset;
        uint32_t size, pid;
        bool is_taken;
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

void read_log_note(const struct read_request *request, bool is_taken)
{
    const struct fuse_read_in *body = &request->body;

    if (reads.wake < 0 || reads.count == SEEN_MAX || body->offset < OFFSET_MIN || (is_taken && body->size < LARGE_BYTES))
        return;
    reads.seen[reads.count++] = (struct seen){request->header.nodeid, body->offset, body->size, request->header.pid, is_taken};
    if (!reads.has_woken && (!is_taken || reads.count >= WAKE_AT))
        reads.has_woken = !eventfd_write(reads.wake, 1);
}

PyObject *read_log_take(void)
{
    PyObject *list = PyList_New((Py_ssize_t)reads.count);

    for (size_t i = 0; list && i < reads.count; i++) {
        const struct seen *seen = &reads.seen[i];
        PyObject *fields = Py_BuildValue("KKIIO", (unsigned long long)seen->node, (unsigned long long)seen->offset,
                                         seen->size, seen->pid, seen->is_taken ? Py_True : Py_False);

        if (fields)
            PyList_SET_ITEM(list, (Py_ssize_t)i, fields);
        else
            Py_CLEAR(list);
    }
    read_log_over(reads.wake);
    return list;
}
