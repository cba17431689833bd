#include "write/runs.h"

#define SMALL_WRITE_BYTES (64 * 1024) /* shorter ones go into a bytearray, by which ChunkWriter recognises them */

struct owner {
    PyObject head;
    struct write_run run;
};

void run_free(struct write_run *run)
{
    if (!run->slab)
        free(run->data);
    slab_release(run->slab);
    run->data = NULL;
    run->slab = NULL;
}

static int view(PyObject *self, Py_buffer *buffer, int flags)
{
    struct owner *owner = (struct owner *)self;

    return PyBuffer_FillInfo(buffer, self, owner->run.data, (Py_ssize_t)owner->run.size, 1, flags);
}

static void drop(PyObject *self)
{
    run_free(&((struct owner *)self)->run);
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
    char *shrunk;

    if (!owner)
        return NULL;
    owner->run = *run;
    if (!run->slab && (shrunk = realloc(run->data, run->size))) /* the budget does not count the unused room */
        owner->run.data = shrunk;
    run->data = NULL;
    run->slab = NULL;
    memory = PyMemoryView_FromObject(&owner->head);
    Py_DECREF(owner);
    return memory;
}

PyObject *run_give(struct write_run *run)
{
    bool has_small_writes = run->size < (size_t)run->writes * SMALL_WRITE_BYTES;
    PyObject *data = has_small_writes ? PyByteArray_FromStringAndSize(run->data, (Py_ssize_t)run->size) : viewed(run);

    run_free(run);
    return Py_BuildValue("KKNIL", (unsigned long long)run->handle, (unsigned long long)run->offset, data, run->writes,
                         (long long)run->written_ns);
}
