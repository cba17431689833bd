#include "create/kept_files.h"

#include <fcntl.h>
#include <limits.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#include "core/session.h"
#include "create/made_handover.h"

#define COPY_BYTES 512 /* within one page, so that SIGKILL cannot end its write halfway */
#define COPIED_FROM offsetof(struct made_file, parent)
#define COPIED_BYTES (offsetof(struct made_file, name) - COPIED_FROM) /* without the name */
#define RESIDENT_BYTES_MAX 8192 /* of a free slot; keeping them is cheaper than allocating them for each small file */

_Static_assert(COPIED_BYTES + NAME_MAX <= COPY_BYTES, "a copy fits into its slot");
_Static_assert(COPIED_BYTES == 152, "a successor may be of a later release: raise FORMAT in fs/handover/records.py");

static off_t copy_at(const struct kept_files *kept, size_t slot)
{
    return kept->start + (off_t)slot * COPY_BYTES;
}

static off_t data_at(const struct kept_files *kept, size_t slot)
{
    return copy_at(kept, MADE_FILES_MAX) + (off_t)slot * MADE_BYTES_MAX;
}

static bool write_whole(const struct kept_files *kept, const void *data, size_t size, off_t at)
{
    return pwrite(kept->fd, data, size, at) == (ssize_t)size;
}

bool keep_file(struct kept_files *kept, const struct made_file *file)
{
    size_t slot = MADE_SLOT(file->node);

    if (!kept->is_on)
        return true;
    kept->slots[slot].has_copy = true;
    return write_whole(kept, (const char *)file + COPIED_FROM, COPIED_BYTES + file->length, copy_at(kept, slot));
}

bool keep_bytes(struct kept_files *kept, const struct made_file *file, const void *data, size_t size)
{
    size_t slot = MADE_SLOT(file->node), end = file->size + size;

    if (!kept->is_on)
        return true;
    if (end > MADE_BYTES_MAX)
        return false;
    kept->slots[slot].size = MAX(kept->slots[slot].size, (uint32_t)end);
    return write_whole(kept, data, size, data_at(kept, slot) + (off_t)file->size);
}

static bool drop_copy(struct kept_files *kept, size_t slot)
{
    static const uint64_t no_parent = 0;

    if (!write_whole(kept, &no_parent, sizeof no_parent, copy_at(kept, slot)))
        return false;
    kept->slots[slot].has_copy = false;
    if (kept->slots[slot].size <= RESIDENT_BYTES_MAX)
        return true;
    kept->slots[slot].size = 0;
    return !fallocate(kept->fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, data_at(kept, slot), MADE_BYTES_MAX);
}

/* Appends the file that a predecessor has left in the slot, if any. False: an exception is set. */
static bool append_left(struct kept_files *kept, size_t slot, struct made_file *file, PyObject *list)
{
    PyObject *one;
    bool is_appended;

    memset((char *)file + COPIED_FROM, 0, COPY_BYTES);
    if (pread(kept->fd, (char *)file + COPIED_FROM, COPY_BYTES, copy_at(kept, slot)) < 0)
        return PyErr_SetFromErrno(PyExc_OSError);
    if (!file->parent)
        return true;
    if (file->length > NAME_MAX || file->size > MADE_BYTES_MAX ||
        pread(kept->fd, file->data, file->size, data_at(kept, slot)) != (ssize_t)file->size)
        return PyErr_Format(PyExc_ValueError, "the holder's copy of inode %llu is damaged",
                            (unsigned long long)file->node);
    kept->slots[slot].has_copy = true;
    kept->slots[slot].size = (uint32_t)file->size;
    one = Py_BuildValue("KN", (unsigned long long)file->unique, made_tuple(file));
    is_appended = one && !PyList_Append(list, one);
    Py_XDECREF(one);
    return is_appended;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *keep_made(PyObject *module, PyObject *args)
{
    struct makes *makes = &session_of(module)->makes;
    struct made_file *file;
    long long start;
    PyObject *left;

    if (!PyArg_ParseTuple(args, "iLK", &makes->kept.fd, &start, &makes->first_handle))
        return NULL;
    makes->kept.start = start;
    makes->kept.is_on = makes->kept.is_behind = true;
    makes->files.limit_bytes = makes->files.bytes_max = KEPT_BYTES_ALL_MAX;
    file = calloc(1, COPIED_FROM + COPY_BYTES + MADE_BYTES_MAX);
    if (!file)
        return PyErr_NoMemory();
    file->data = (char *)file + COPIED_FROM + COPY_BYTES;
    left = PyList_New(0);
    for (size_t slot = 0; left && slot < MADE_FILES_MAX; slot++)
        if (!append_left(&makes->kept, slot, file, left))
            Py_CLEAR(left);
    free(file);
    return left;
}

static PyObject *made_recorded(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct makes *makes = &session_of(module)->makes;

    for (size_t slot = 0; slot < MADE_FILES_MAX; slot++)
        if (makes->kept.slots[slot].has_copy && !makes->files.slots[slot] && !drop_copy(&makes->kept, slot))
            return PyErr_SetFromErrno(PyExc_OSError);
    makes->kept.is_behind = false;
    Py_RETURN_NONE;
}

PyMethodDef kept_files_methods[] = {
    {"keep_made", keep_made, METH_VARARGS, NULL},
    {"made_recorded", made_recorded, METH_NOARGS, NULL},
    {0},
};
