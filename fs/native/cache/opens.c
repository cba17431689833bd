#include "cache/opens.h"

#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <string.h>

#include "cache/kept_opens.h"
#include "cache/loaded.h"
#include "core/lease_clock.h"
#include "core/node_table.h"
#include "core/reply.h"
#include "core/requests.h"

#define OPENED_HERE \
    ((uint64_t)1 << 63) /* set in the handle of every file that was opened here; fs/meta/open_handles.py */

#define OPEN_TABLE_MAX 262144 /* inodes; further ones are not added */
#define JUST_OPENED_MAX 65536 /* files recorded between two calls of just_opened(); further ones are dropped */

struct open_entry {
    uint64_t node; /* 0: free */
    uint32_t opens;
    bool keep; /* the kernel's cached pages are current; see note_use() */
    bool is_transient; /* of a loaded file (loaded.h): it ends with the last RELEASE */
    uint32_t opened_in; /* the round in which it was opened last (just_opened()); 0: never */
    const char *data; /* all bytes of the file; NULL: they are not here */
    size_t size;
    PyObject *owner; /* of the data; the code that removes the entry, or its data, releases it */
};

static struct node_table table = {.entry_size = sizeof(struct open_entry), .count_max = OPEN_TABLE_MAX};

static struct {
    uint64_t opened; /* opens so far; the next handle is derived from it */
    uint64_t held; /* Invariant: the sum of the opens in the table */
    bool refused; /* no process may open anything */
    uint64_t just_opened[JUST_OPENED_MAX]; /* inodes, each once */
    size_t just_opened_count;
    uint32_t round; /* incremented by each call of just_opened() */
} opens = {.round = 1};

/* The inode's entry, new or existing; NULL if the table is full or there is no memory. */
static struct open_entry *put(uint64_t node, bool keep)
{
    struct open_entry *entry = node_table_find(&table, node);

    if (!entry && (entry = node_table_put(&table, node)))
        entry->keep = keep;
    return entry;
}

static void end_if_transient(struct open_entry *entry)
{
    if (entry->is_transient && !entry->opens)
        node_table_take_out(&table, entry);
}

static bool open_entry(struct open_entry *entry, const struct fuse_in_header *header, const void *body, size_t size)
{
    struct fuse_open_in asked;
    struct fuse_open_out opened = {.fh = OPENED_HERE | (opens.opened + 1)};

    if (entry->opens == UINT32_MAX || size < sizeof asked || lease_left_s() <= 0)
        return false;
    memcpy(&asked, body, sizeof asked);
    if ((asked.flags & O_ACCMODE) != O_RDONLY || asked.flags & (O_TRUNC | O_APPEND | O_DIRECT | O_SYNC | O_DSYNC))
        return false;
    if (opens_are_kept()) {
        opened.fh = OPENED_HERE | header->unique;
        if (header->unique & UNIQUE_RESENT || !keep_open(opened.fh, header->nodeid))
            return false;
    }
    opened.open_flags = entry->keep ? FOPEN_KEEP_CACHE : 0;
    if (!send_reply(header->unique, 0, &opened,
                    sizeof opened)) { /* otherwise the caller no longer waits for the reply */
        entry->opens++;
        opens.held++;
        opens.opened++;
        if (!(asked.flags & O_NOATIME) && entry->opened_in != opens.round &&
            opens.just_opened_count < JUST_OPENED_MAX) {
            entry->opened_in = opens.round;
            opens.just_opened[opens.just_opened_count++] = entry->node;
        }
    } else if (opens_are_kept()) {
        drop_kept_open(opened.fh);
    }
    return true;
}

bool open_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct open_entry *entry = node_table_find(&table, header->nodeid);
    struct loaded *file = entry ? NULL : loaded_find(header->nodeid);
    bool is_answered;

    if (!file)
        return entry && open_entry(entry, header, body, size);
    if (!(entry = put(header->nodeid, file->keep)))
        return false;
    entry->is_transient = true;
    entry->opened_in = file->opened_in;
    is_answered = open_entry(entry, header, body, size);
    file->opened_in = entry->opened_in;
    if (entry->opens)
        loaded_opened(file);
    end_if_transient(entry);
    return is_answered;
}

/* An opener without FOPEN_KEEP_CACHE drops the pages only when it next runs. It has, once a handle is used. */
static void note_use(struct open_entry *entry)
{
    struct loaded *file = loaded_find(entry->node);

    entry->keep = true;
    if (file)
        file->keep = true;
}

bool note_read(const struct fuse_in_header *header, const void *Py_UNUSED(body), size_t Py_UNUSED(size))
{
    struct open_entry *entry = node_table_find(&table, header->nodeid);

    if (entry && entry->opens)
        note_use(entry);
    return false;
}

/* FLUSH and RELEASE. Nothing was written or locked through a handle of a file that is still offered. */
bool close_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct open_entry *entry = node_table_find(&table, header->nodeid);
    uint64_t handle;

    if (!entry || size < sizeof handle)
        return false;
    memcpy(&handle, body, sizeof handle); /* the first field of both requests */
    if (!(handle & OPENED_HERE) || !entry->opens)
        return false;
    note_use(entry);
    if (header->opcode == FUSE_RELEASE) {
        if (opens_are_kept() && !drop_kept_open(handle))
            return false; /* a predecessor has released it, so it is not counted here */
        entry->opens--;
        opens.held--;
        end_if_transient(entry);
    }
    send_reply(header->unique, 0, NULL, 0);
    return true;
}

/* For a file whose bytes are here. */
bool read_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct open_entry *entry = node_table_find(&table, header->nodeid);
    struct fuse_read_in asked;
    size_t start, count;

    if (!entry || !entry->data || !entry->opens || size < sizeof asked || lease_left_s() <= 0)
        return false;
    memcpy(&asked, body, sizeof asked);
    if (!(asked.fh & OPENED_HERE))
        return false;
    start = asked.offset < entry->size ? (size_t)asked.offset : entry->size;
    count = entry->size - start < asked.size ? entry->size - start : asked.size;
    send_reply(header->unique, 0, entry->data + start, count);
    return true;
}

bool refuse_here(const struct fuse_in_header *header)
{
    if (!opens.refused)
        return false;
    if (header->opcode == FUSE_OPEN || header->opcode == FUSE_FLUSH)
        send_reply(header->unique, ENOSYS, NULL, 0);
    else if (request_kind(header->opcode)->changes) /* mount(8) has made it writable: a remount sends no request */
        send_reply(header->unique, EROFS, NULL, 0);
    else
        return false;
    return true;
}

bool opens_are_refused(void)
{
    return opens.refused;
}

void name_by_inode(const struct fuse_in_header *header, void *body, size_t size)
{
    uint64_t handle = OPENED_HERE | header->nodeid;
    bool is_named = header->opcode == FUSE_READ || header->opcode == FUSE_LSEEK || header->opcode == FUSE_FSYNC;

    if (opens.refused && is_named && size >= sizeof handle)
        memcpy(body, &handle, sizeof handle); /* the first field of each of them */
}

/* The interpreter's lock is held. */
static void clear(void)
{
    for (struct open_entry *entry = NULL; (entry = node_table_next(&table, entry));)
        Py_XDECREF(entry->owner);
    node_table_clear(&table);
    opens.held = 0;
}

void opens_end(void)
{
    opens.refused = false;
    clear();
    opens.just_opened_count = 0;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

/* The object's bytes, which keep their address and contents as long as the returned owner lives. For a memoryview
 * the owner is a new view, since other code may release the one that was given. */
static PyObject *own(PyObject *data, const char **bytes, size_t *size)
{
    PyObject *view;

    if (PyBytes_Check(data)) {
        *bytes = PyBytes_AS_STRING(data);
        *size = (size_t)PyBytes_GET_SIZE(data);
        return Py_NewRef(data);
    }
    if (!PyMemoryView_Check(data) || !PyMemoryView_GET_BUFFER(data)->readonly ||
        !PyBuffer_IsContiguous(PyMemoryView_GET_BUFFER(data), 'C')) {
        PyErr_SetString(PyExc_TypeError, "data: bytes, a contiguous memoryview that is only read, or None");
        return NULL;
    }
    view = PyMemoryView_FromObject(data);
    if (view) {
        *bytes = PyMemoryView_GET_BUFFER(view)->buf;
        *size = (size_t)PyMemoryView_GET_BUFFER(view)->len;
    }
    return view;
}

static PyObject *offer_open(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    int keep;
    PyObject *data = Py_None, *owner = NULL;
    const char *bytes = NULL;
    size_t size = 0;
    struct open_entry *entry;

    if (!PyArg_ParseTuple(args, "Kp|O", &node, &keep, &data))
        return NULL;
    if (data != Py_None && !(owner = own(data, &bytes, &size)))
        return NULL;
    entry = put(node, keep);
    if (!entry) {
        Py_XDECREF(owner);
        Py_RETURN_FALSE;
    }
    Py_XDECREF(entry->owner);
    entry->owner = owner;
    entry->data = bytes;
    entry->size = size;
    entry->is_transient = false;
    Py_RETURN_TRUE;
}

static PyObject *withdraw(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    struct open_entry *found, taken = {0};

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    if ((found = node_table_find(&table, node))) {
        taken = *found;
        node_table_take_out(&table, found);
    }
    opens.held -= taken.opens;
    Py_XDECREF(taken.owner);
    return PyLong_FromUnsignedLong(taken.opens);
}

static PyObject *withdraw_all(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    PyObject *list = PyList_New(0);

    for (struct open_entry *entry = NULL; list && (entry = node_table_next(&table, entry));) {
        PyObject *pair = entry->opens ? Py_BuildValue("KI", (unsigned long long)entry->node, entry->opens) : NULL;

        if (entry->opens && (!pair || PyList_Append(list, pair)))
            Py_CLEAR(list); /* and nothing is withdrawn */
        Py_XDECREF(pair);
    }
    if (list)
        clear();
    return list;
}

static PyObject *just_opened(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    PyObject *list = PyList_New((Py_ssize_t)opens.just_opened_count);

    for (size_t i = 0; list && i < opens.just_opened_count; i++) {
        PyObject *node = PyLong_FromUnsignedLongLong(opens.just_opened[i]);

        if (node)
            PyList_SET_ITEM(list, (Py_ssize_t)i, node);
        else
            Py_CLEAR(list);
    }
    opens.just_opened_count = 0;
    if (!++opens.round)
        opens.round = 1;
    return list;
}

static PyObject *any_open(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return PyBool_FromLong(opens.held != 0);
}

static PyObject *opened(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(opens.opened);
}

static PyObject *refuse_opens(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    opens.refused = true;
    Py_RETURN_NONE;
}

PyMethodDef opens_methods[] = {
    {"offer", offer_open, METH_VARARGS, NULL},         {"withdraw", withdraw, METH_VARARGS, NULL},
    {"withdraw_all", withdraw_all, METH_NOARGS, NULL}, {"just_opened", just_opened, METH_NOARGS, NULL},
    {"any_open", any_open, METH_NOARGS, NULL},         {"opened", opened, METH_NOARGS, NULL},
    {"refuse_opens", refuse_opens, METH_NOARGS, NULL}, {NULL, NULL, 0, NULL},
};
