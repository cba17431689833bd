#include "write/runs.h"

#define SMALL_WRITE_BYTES (64 * 1024) /* shorter ones go into a bytearray, by which ChunkWriter recognises them */

struct owner {
    PyObject head;
    char *data;
    Py_ssize_t size;
};

static int view(PyObject *self, Py_buffer *buffer, int flags)
{
    struct owner *owner = (struct owner *)self;

    return PyBuffer_FillInfo(buffer, self, owner->data, owner->size, 1, flags);
}

static void drop(PyObject *self)
{
    free(((struct owner *)self)->data);
    PyObject_Free(self);
}

static PyBufferProcs owner_buffer = {.bf_getbuffer = view};
static PyTypeObject owner_type = {
    .ob_base = {PyObject_HEAD_INIT(NULL) 0},
    .tp_name = "_fuse_shim.Run",
    .tp_basicsize = sizeof(struct owner),
    .tp_dealloc = drop,
    .tp_as_buffer = &owner_buffer,
    .tp_flags = Py_TPFLAGS_DEFAULT,
};

static PyObject *viewed(struct write_run *run)
{
    struct owner *owner = PyType_Ready(&owner_type) ? NULL : PyObject_New(struct owner, &owner_type);
    PyObject *memory;

    if (!owner)
        return NULL;
    owner->size = (Py_ssize_t)run->size;
    owner->data = realloc(run->data, run->size); /* the budget does not count the unused room */
    if (!owner->data)
        owner->data = run->data;
    run->data = NULL;
    memory = PyMemoryView_FromObject(&owner->head);
    Py_DECREF(owner);
    return memory;
}

PyObject *run_give(struct write_run *run)
{
    bool has_small_writes = run->size < (size_t)run->writes * SMALL_WRITE_BYTES;
    PyObject *data = has_small_writes ? PyByteArray_FromStringAndSize(run->data, (Py_ssize_t)run->size) : viewed(run);

    free(run->data);
    run->data = NULL;
    return Py_BuildValue("KKNIL", (unsigned long long)run->handle, (unsigned long long)run->offset, data, run->writes,
                         (long long)run->written_ns);
}
