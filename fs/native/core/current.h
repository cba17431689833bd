/* The request that was given to libfuse last. Its handler in Python needs fields that pyfuse3 does not pass on. */
#pragma once

#include <Python.h>
#include <linux/fuse.h>
#include <stddef.h>

#define CURRENT_BODY_MAX 64 /* longest fixed part that is read later: fuse_write_in, fuse_lk_in */

struct current {
    struct fuse_in_header header; /* len 0: there is none */
    unsigned char body[CURRENT_BODY_MAX];
    size_t body_size;
};

/* ``header`` need not be aligned. */
void current_set(struct current *current, const void *header, const void *body, size_t size);

/* As Shim.current, Shim.save and Shim.resume of fs/native/interface.py. */
PyObject *current_fields(const struct current *current);
PyObject *current_save(const struct current *current);
PyObject *current_resume(struct current *current, PyObject *args);
