/*
 * Under a holder: a copy of each file of buffered_files.h, in a memfd that outlives the process.
 *
 * A file is copied before each reply that changes it. The copy stays until Python has taken the file over and has
 * committed its own records of it (fs/handover/buffered.py). From the moment when Python takes a file or grants a
 * directory until that commit, no file is created here: it might get the slot of a copy that is still needed, or be in
 * a directory that a successor would not know. A request for a file has Python commit first.
 */
#pragma once

#include <Python.h>

#include "core/request.h"
#include "create/buffered_files.h"

/* Each byte is there twice, and a holder's memory is limited. */
#define KEPT_BYTES_ALL_MAX (BUFFERED_BYTES_ALL_MAX / 4)

struct kept_files {
    bool is_on;
    bool is_behind; /* Python has yet to commit its records */
    PyObject *recorder; /* does that */
    int fd;
    off_t start; /* the offset of the part of the memfd that is used here */
    char *memory; /* the memfd up to the end of that part. Copying to it takes a third of the time of pwrite(2) */
    struct {
        bool has_copy;
        uint32_t size; /* the size of the data that was ever written to the slot */
        uint64_t node; /* whose copy it has; 0: a predecessor's */
    } slots[BUFFERED_FILES_MAX];
    size_t resident_bytes; /* the sum of these sizes */
};

/* These return false if there is no memory. The bytes count once the file is copied with its new size. */
bool keep_new_file(struct kept_files *kept, struct buffered_file *file);
bool keep_file(struct kept_files *kept, const struct buffered_file *file);
bool keep_bytes(struct kept_files *kept, const struct buffered_file *file, size_t offset, const void *data,
                size_t size);

/* Replaces the file by a changed copy of its struct, if that can be kept. */
bool keep_changed(struct kept_files *kept, struct buffered_file *file, const struct buffered_file *changed);

/* Has Python commit its records, if that keeps the request from being answered here. Call it between Python's steps,
 * with the interpreter's lock. */
void kept_catch_up(const struct kept_files *kept, const struct request *request);

extern PyMethodDef kept_files_methods[];
