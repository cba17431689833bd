/*
 * Reports READs of large files to Python in batches, so that it can decide what to offer (fs/fuse/native_reads.py) and
 * what to load (fs/fuse/mapped_files.py). These are hints: what does not fit is dropped.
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
        uint32_t size, pid;
        bool is_offered;
    } seen[SEEN_MAX];
    size_t count;
    int wake; /* an eventfd, which a request signals when the log has entries */
    bool has_woken;
};

void read_log_note(struct read_log *log, struct request *request, const struct fuse_read_in *asked, bool is_offered);

/* A list of the fields of `Seen` in fs/native/read_interface.py, in order; the log is empty afterwards. */
PyObject *read_log_take(struct read_log *log, struct mutex *lock);
