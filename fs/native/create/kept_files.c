#include "create/kept_files.h"

#include <fcntl.h>
#include <limits.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

#include "core/session.h"
#include "create/buffered_handover.h"

#define COPY_BYTES 512 /* within one page, so that SIGKILL cannot end its write halfway */
#define COPIED_FROM offsetof(struct buffered_file, parent)
#define COPIED_BYTES (sizeof(struct buffered_file) - COPIED_FROM)
#define RESIDENT_BYTES_MAX KEPT_BYTES_ALL_MAX /* free slots keep their pages: new ones cost more than the copy */

_Static_assert(COPIED_BYTES <= COPY_BYTES, "a copy fits into its slot");
_Static_assert(offsetof(struct buffered_file, name) - COPIED_FROM == 152 && COPIED_BYTES == 440,
               "a successor may be of a later release: raise FORMAT in fs/handover/records.py");

static off_t copy_at(const struct kept_files *kept, size_t slot)
{
    return kept->start + (off_t)slot * COPY_BYTES;
}

static off_t data_at(const struct kept_files *kept, size_t slot)
{
    return copy_at(kept, BUFFERED_FILES_MAX) + (off_t)slot * BUFFERED_BYTES_MAX;
}

static bool write_whole(const struct kept_files *kept, const void *data, size_t size, off_t at)
{
    return pwrite(kept->fd, data, size, at) == (ssize_t)size;
}

/* It takes the first free slot, which is the most likely to have pages. */
bool keep_new_file(struct kept_files *kept, struct buffered_file *file)
{
    size_t slot = 0;

    if (!kept->is_on)
        return true;
    while (slot < BUFFERED_FILES_MAX && kept->slots[slot].has_copy)
        slot++;
    if (slot == BUFFERED_FILES_MAX)
        return false;
    file->kept_slot = slot;
    kept->slots[slot].node = file->node;
    kept->slots[slot].has_copy = keep_file(kept, file);
    return kept->slots[slot].has_copy;
}

bool keep_file(struct kept_files *kept, const struct buffered_file *file)
{
    const char *copied = (const char *)file + COPIED_FROM;

    return !kept->is_on || write_whole(kept, copied, COPIED_BYTES, copy_at(kept, file->kept_slot));
}

bool keep_changed(struct kept_files *kept, struct buffered_file *file, const struct buffered_file *changed)
{
    if (!keep_file(kept, changed))
        return false;
    *file = *changed;
    return true;
}

static void set_size(struct kept_files *kept, size_t slot, size_t size)
{
    kept->resident_bytes = kept->resident_bytes - kept->slots[slot].size + size;
    kept->slots[slot].size = (uint32_t)size;
}

bool keep_bytes(struct kept_files *kept, const struct buffered_file *file, size_t offset, const void *data, size_t size)
{
    size_t slot = file->kept_slot, end = offset + size;

    if (!kept->is_on)
        return true;
    if (end > BUFFERED_BYTES_MAX)
        return false;
    set_size(kept, slot, MAX(kept->slots[slot].size, end));
    memcpy(kept->memory + data_at(kept, slot) + offset, data, size);
    return true;
}

void kept_catch_up(const struct kept_files *kept, const struct request *request)
{
    uint32_t opcode = request->header.opcode;
    PyObject *done;

    if (!kept->is_on || !kept->is_behind || (opcode != FUSE_CREATE && opcode != FUSE_RENAME && opcode != FUSE_RENAME2))
        return;
    done = PyObject_CallNoArgs(kept->recorder);
    if (!done)
        PyErr_WriteUnraisable(kept->recorder); /* Python gets the request, and fails it if it cannot record that */
    Py_XDECREF(done);
}

/* Drops the copy in a slot whose file is no longer here. */
static bool drop_copy(struct kept_files *kept, size_t slot)
{
    static const uint64_t no_parent = 0;

    if (kept->slots[slot].has_copy && !write_whole(kept, &no_parent, sizeof no_parent, copy_at(kept, slot)))
        return false;
    kept->slots[slot].has_copy = false;
    if (!kept->slots[slot].size || kept->resident_bytes <= RESIDENT_BYTES_MAX)
        return true;
    set_size(kept, slot, 0);
    return !fallocate(kept->fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, data_at(kept, slot), BUFFERED_BYTES_MAX);
}

static bool read_run(const struct kept_files *kept, size_t slot, const struct buffered_file *file)
{
    size_t start = file->hole_before, size = buffered_file_run_bytes(file);

    if (file->size > BUFFERED_BYTES_MAX || start + file->hole_after > file->size)
        return false;
    return pread(kept->fd, file->data + start, size, data_at(kept, slot) + (off_t)start) == (ssize_t)size;
}

/* Appends the file that a predecessor has left in the slot, if any. False: an exception is set. */
static bool append_left(struct kept_files *kept, size_t slot, struct buffered_file *file, PyObject *list)
{
    PyObject *one;
    bool is_appended;

    memset((char *)file + COPIED_FROM, 0, COPY_BYTES);
    if (pread(kept->fd, (char *)file + COPIED_FROM, COPY_BYTES, copy_at(kept, slot)) < 0)
        return PyErr_SetFromErrno(PyExc_OSError);
    if (file->node)
        set_size(kept, slot, BUFFERED_BYTES_MAX); /* it was used, and may have as many pages */
    if (!file->parent)
        return true;
    if (file->length > NAME_MAX || !read_run(kept, slot, file))
        return PyErr_Format(PyExc_ValueError, "the holder's copy of inode %llu is damaged",
                            (unsigned long long)file->node);
    kept->slots[slot].has_copy = true;
    kept->slots[slot].node = 0;
    file->flushed = file->was_flushed;
    one = Py_BuildValue("KIN", (unsigned long long)file->unique, file->opcode ? file->opcode : FUSE_CREATE,
                        buffered_tuple(file));
    is_appended = one && !PyList_Append(list, one);
    Py_XDECREF(one);
    return is_appended;
}

/* Uses the memfd from that offset on. False: errno is set. */
static bool map_memory(struct kept_files *kept, int fd, off_t start)
{
    struct stat status;
    void *memory;
    off_t end;

    if (kept->memory)
        munmap(kept->memory, (size_t)data_at(kept, BUFFERED_FILES_MAX));
    kept->memory = NULL;
    kept->is_on = false;
    kept->fd = fd;
    kept->start = start;
    end = data_at(kept, BUFFERED_FILES_MAX);
    if (fstat(fd, &status) || (status.st_size < end && ftruncate(fd, end)))
        return false;
    memory = mmap(NULL, (size_t)end, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (memory == MAP_FAILED)
        return false;
    kept->memory = memory;
    return true;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *keep_buffered(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    struct buffered_file *file;
    long long start;
    PyObject *left, *recorder;
    int fd;

    if (!PyArg_ParseTuple(args, "iLKO", &fd, &start, &creates->first_handle, &recorder))
        return NULL;
    Py_XSETREF(creates->kept.recorder, Py_NewRef(recorder));
    if (!map_memory(&creates->kept, fd, start))
        return PyErr_SetFromErrno(PyExc_OSError);
    creates->kept.is_on = creates->kept.is_behind = true;
    creates->files.limit_bytes = creates->files.bytes_max = KEPT_BYTES_ALL_MAX;
    file = calloc(1, COPIED_FROM + COPY_BYTES + BUFFERED_BYTES_MAX);
    if (!file)
        return PyErr_NoMemory();
    file->data = (char *)file + COPIED_FROM + COPY_BYTES;
    left = PyList_New(0);
    for (size_t slot = 0; left && slot < BUFFERED_FILES_MAX; slot++)
        if (!append_left(&creates->kept, slot, file, left))
            Py_CLEAR(left);
    free(file);
    return left;
}

static PyObject *buffered_recorded(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct creates *creates = &session_of(module)->creates;

    for (size_t slot = BUFFERED_FILES_MAX; slot--;)
        if (!buffered_files_find(&creates->files, creates->kept.slots[slot].node) && !drop_copy(&creates->kept, slot))
            return PyErr_SetFromErrno(PyExc_OSError);
    creates->kept.is_behind = false;
    Py_RETURN_NONE;
}

PyMethodDef kept_files_methods[] = {
    {"keep_buffered", keep_buffered, METH_VARARGS, NULL},
    {"buffered_recorded", buffered_recorded, METH_NOARGS, NULL},
    {0},
};
