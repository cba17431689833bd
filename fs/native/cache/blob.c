#include "cache/blob.h"

#include <assert.h>

struct blob *blob_copy(const char *bytes, size_t size)
{
    struct blob *blob = malloc(sizeof *blob + size);

    if (blob) {
        *blob = (struct blob){.references = 1, .bytes = blob->copy, .size = size};
        memcpy(blob->copy, bytes, size);
    }
    return blob;
}

/* Takes the reference to ``owner``. */
static struct blob *owned_by(PyObject *owner, const char *bytes, Py_ssize_t size)
{
    struct blob *blob = malloc(sizeof *blob);

    if (!blob) {
        Py_DECREF(owner);
        PyErr_NoMemory();
        return NULL;
    }
    *blob = (struct blob){.references = 1, .bytes = bytes, .size = (size_t)size, .owner = owner};
    return blob;
}

struct blob *blob_share(PyObject *data)
{
    const Py_buffer *buffer = PyMemoryView_Check(data) ? PyMemoryView_GET_BUFFER(data) : NULL;
    PyObject *view;

    if (PyBytes_Check(data))
        return owned_by(Py_NewRef(data), PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data));
    if (!buffer || !buffer->readonly || !PyBuffer_IsContiguous(buffer, 'C')) {
        PyErr_SetString(PyExc_TypeError, "data: bytes, a contiguous read-only memoryview, or None");
        return NULL;
    }
    view = PyMemoryView_FromObject(data); /* other code may release the one that was given */
    return view ? owned_by(view, buffer->buf, buffer->len) : NULL;
}

struct blob *blob_get(struct blob *blob)
{
    assert(blob->references > 0);
    blob->references++;
    return blob;
}

void blob_put(struct blob *blob)
{
    if (!blob)
        return;
    assert(blob->references > 0);
    if (--blob->references)
        return;
    assert(!blob->owner || PyGILState_Check());
    Py_XDECREF(blob->owner);
    free(blob);
}
