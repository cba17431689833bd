/* The bytes of a small file. Its record has a reference, and so has each reply that is being written from them. */
#pragma once

#include <Python.h>

#include <stdatomic.h>

struct blob {
    atomic_uint references;
    const char *bytes;
    size_t size;
    size_t read_bytes; /* what the kernel has got of them; under the records' lock */
    PyObject *owner; /* owns the bytes, and is released under the interpreter's lock; NULL: the bytes follow */
    char copy[];
};

/* NULL: there is no memory. */
struct blob *blob_copy(const char *bytes, size_t size);
/* Shares bytes or a read-only memoryview. NULL: an exception is set. */
struct blob *blob_share(PyObject *data);

struct blob *blob_get(struct blob *blob);
/* Takes NULL, too. */
void blob_put(struct blob *blob);
