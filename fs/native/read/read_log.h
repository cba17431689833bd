/*
 * Reports READs that have found no extents to Python in batches, so that it can offer these (fs/fuse/native_reads.py).
 * They are hints: what does not fit is dropped, and so is a READ at the start of a file.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "transport/native/threads.h"

#define SEEN_MAX 128

/* Under the records' lock. */
struct read_log {
    struct seen {
        unsigned long long node, offset;
    } seen[SEEN_MAX];
    size_t count;
    int wake; /* an eventfd, which a request signals when the log has entries */
    bool has_woken;
};

void read_log_note(struct read_log *log, struct request *request, const struct fuse_read_in *asked);

/* A list of nodes and offsets, in order; the log is empty afterwards. */
PyObject *read_log_take(struct read_log *log, struct mutex *lock);
