#include "create/journal.h"

#include <endian.h>
#include <stdatomic.h>
#include <string.h>

#include "core/session.h"
#include "create/buffered_handover.h"

#define STATE_FROM offsetof(struct buffered_file, parent)
#define STATE_BYTES (sizeof(struct buffered_file) - STATE_FROM)
#define OF_EXTENSION ((uint64_t)1 << 56)

struct journal_entry {
    uint64_t length; /* of the rest, with OF_EXTENSION; big-endian */
    uint64_t node, version;
    char state[STATE_BYTES];
};

_Static_assert(offsetof(struct buffered_file, name) - STATE_FROM == 152 &&
                   offsetof(struct buffered_file, block) - STATE_FROM == 440 && STATE_BYTES == 456,
               "a successor may be of a later release: raise FORMAT in fs/handover/records.py");

static _Atomic uint64_t *length_of(const struct journal *journal)
{
    return journal->memory.buf;
}

static void write_entry(char *to, const struct buffered_file *file)
{
    const uint64_t head[] = {htobe64(OF_EXTENSION | (sizeof(struct journal_entry) - sizeof(uint64_t))), file->node,
                             file->version};

    memcpy(to, head, sizeof head);
    memcpy(to + sizeof head, (const char *)file + STATE_FROM, STATE_BYTES);
}

bool journal_has_room(const struct journal *journal)
{
    return !journal->memory.buf ||
           sizeof(uint64_t) + *length_of(journal) + sizeof(struct journal_entry) <= (size_t)journal->memory.len;
}

bool journal_append(struct journal *journal, const struct buffered_file *file)
{
    uint64_t length;

    if (!journal->memory.buf || !journal_has_room(journal))
        return !journal->memory.buf;
    length = *length_of(journal);
    write_entry((char *)journal->memory.buf + sizeof length + length, file);
    atomic_store_explicit(length_of(journal), length + sizeof(struct journal_entry), memory_order_release);
    return true;
}

void journal_catch_up(const struct journal *journal, const struct request *request)
{
    uint32_t opcode = request->header.opcode;
    bool adds_name = opcode == FUSE_CREATE || opcode == FUSE_RENAME || opcode == FUSE_RENAME2;
    PyObject *done;

    if (journal_has_room(journal) && !(journal->is_behind && adds_name))
        return;
    done = PyObject_CallNoArgs(journal->catch_up);
    if (!done)
        PyErr_WriteUnraisable(journal->catch_up); /* Python gets the request, and fails it if it cannot record that */
    Py_XDECREF(done);
}

void journal_end(struct journal *journal)
{
    if (journal->memory.buf)
        PyBuffer_Release(&journal->memory);
    Py_XDECREF(journal->catch_up);
    *journal = (struct journal){0};
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *use_journal(PyObject *module, PyObject *args)
{
    struct creates *creates = &session_of(module)->creates;
    PyObject *catch_up;
    Py_buffer memory;
    long long start;
    int fd;

    if (creates->files.count)
        return PyErr_Format(PyExc_ValueError, "files are buffered already");
    if (!PyArg_ParseTuple(args, "w*iLKO", &memory, &fd, &start, &creates->first_handle, &catch_up))
        return NULL;
    journal_end(&creates->journal);
    buffered_files_free_ended(&creates->files);
    creates->journal = (struct journal){.memory = memory, .is_behind = true, .catch_up = Py_NewRef(catch_up)};
    if (blocks_map(&creates->files.blocks, fd, start))
        Py_RETURN_NONE;
    PyErr_SetFromErrno(PyExc_OSError);
    journal_end(&creates->journal);
    return NULL;
}

static PyObject *journal_entries(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct buffered_files *files = &session_of(module)->creates.files;
    const struct buffered_file *file;
    size_t count = 0;
    PyObject *all;

    for (int list = 0; list < BUFFERED_LISTS; list++)
        TAILQ_FOREACH (file, &files->lists[list], link)
            count++;
    all = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(count * sizeof(struct journal_entry)));
    for (int list = 0; all && list < BUFFERED_LISTS; list++)
        TAILQ_FOREACH (file, &files->lists[list], link)
            write_entry(PyBytes_AS_STRING(all) + --count * sizeof(struct journal_entry), file);
    return all;
}

static PyObject *read_entry(PyObject *module, PyObject *args)
{
    struct blocks *blocks = &session_of(module)->creates.files.blocks;
    struct buffered_file file = {0};
    const char *state;
    Py_ssize_t size;

    if (!PyArg_ParseTuple(args, "y#", &state, &size))
        return NULL;
    memcpy((char *)&file + STATE_FROM, state, Py_MIN((size_t)size, STATE_BYTES));
    if (!blocks->memory || file.block >= BUFFERED_FILES_MAX || file.length > NAME_MAX ||
        file.size > BUFFERED_BYTES_MAX || (size_t)file.hole_before + file.hole_after > file.size)
        return PyErr_Format(PyExc_ValueError, "the journal's entry of inode %llu is damaged",
                            (unsigned long long)file.node);
    file.data = blocks_at(blocks, file.block);
    file.flushed = file.was_flushed;
    return Py_BuildValue("KIN", (unsigned long long)file.unique, file.opcode ? file.opcode : FUSE_CREATE,
                         buffered_tuple(&file));
}

static PyObject *buffered_recorded(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct creates *creates = &session_of(module)->creates;

    buffered_files_free_ended(&creates->files);
    if (!creates->grants.count)
        blocks_trim(&creates->files.blocks);
    creates->journal.is_behind = false;
    Py_RETURN_NONE;
}

PyMethodDef journal_methods[] = {
    {"use_journal", use_journal, METH_VARARGS, NULL},
    {"journal_entries", journal_entries, METH_NOARGS, NULL},
    {"read_entry", read_entry, METH_VARARGS, NULL},
    {"buffered_recorded", buffered_recorded, METH_NOARGS, NULL},
    {0},
};
