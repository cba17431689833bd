#include "cache/opens.h"

#include <fcntl.h>
#include <sys/stat.h>

#include "cache/loaded.h"
#include "core/lists.h"
#include "core/session.h"
#include "read/reads.h"

/* Returns false if the list is full. */
static bool list_file(struct file_lists *lists, struct inode_record *file, unsigned char mark)
{
    struct file_list *list = &lists->lists[lists->filling];

    if (file->marks & mark)
        return true;
    if (list->count == JUST_OPENED_MAX)
        return false;
    file->marks |= mark;
    list->nodes[list->count++] = file->node;
    return true;
}

/* A use that is lost could let a file expire. False: Python has to answer, and sees it then. */
static bool list_as_used(struct opens *opens, struct inode_record *file)
{
    return !(file->marks & MARK_WATCHED) || list_file(&opens->just_used, file, MARK_USED);
}

/* Whether the leader would let the caller read a loaded file, as the kernel has. The kernel takes root, and the ids
 * that a grant may have replaced, for what they are on this machine. Python offers only what all may read. */
static bool may_read(const struct opens *opens, const struct fuse_attr *attr, uint32_t uid)
{
    if (!opens->maps_ids || (attr->mode & ALL_READ) == ALL_READ)
        return true;
    if (!uid)
        return attr->uid == opens->root_uid && attr->mode & S_IRUSR;
    return uid != UNMAPPED_ID && (uid == attr->uid || (attr->gid && attr->gid != UNMAPPED_ID));
}

bool answer_open(struct session *session, struct request *request)
{
    struct inode_record *file = inode_with(&session->records, request->header.nodeid, PART_OPENS);
    struct opens *opens = &session->opens;
    uint64_t handle = OPENED_NATIVELY | (opens->opened + 1);
    struct fuse_open_in asked;

    assert_held(&session->records.lock);
    if (!file || file->opens == USHRT_MAX || !request_argument(request, &asked, sizeof asked) || request->left_s <= 0)
        return false;
    if ((asked.flags & O_ACCMODE) != O_RDONLY || asked.flags & (O_TRUNC | O_APPEND | O_DIRECT | O_SYNC | O_DSYNC))
        return false;
    if (file->loaded_as && !may_read(opens, &file->attr, request->header.uid))
        return false;
    if (!list_as_used(opens, file))
        return false;
    if (opens->kept.buf) {
        handle = OPENED_NATIVELY | request->header.unique;
        if (request->header.unique & UNIQUE_RESENT || !keep_open(&opens->kept, handle, file->node))
            return false;
    }
    if (file->loaded_as && !file->opens)
        loaded_opened(session, request, file);
    file->opens++;
    opens->held++;
    opens->opened++;
    if (!(asked.flags & O_NOATIME))
        (void)list_file(&opens->just_opened, file, MARK_OPENED);
    request->reply.open = (struct fuse_open_out){.fh = handle, .open_flags = file->keep ? FOPEN_KEEP_CACHE : 0};
    return reply_with(request, &request->reply.open, sizeof request->reply.open);
}

/* Whether the record counts this handle. An opener without FOPEN_KEEP_CACHE drops the kernel's pages only when it next
 * runs, so they are current from the first use of a handle on. */
static bool use_handle(const struct session *session, struct inode_record *file, uint64_t handle)
{
    assert_held(&session->records.lock);
    if (!(handle & OPENED_NATIVELY) || !file->opens)
        return false;
    file->keep = true;
    return true;
}

/* Nothing was written or locked through a handle that is still counted here. */
bool answer_close(struct session *session, struct request *request)
{
    struct inode_record *file = inode_with(&session->records, request->header.nodeid, PART_OPENS);
    struct opens *opens = &session->opens;
    uint64_t handle; /* the first field of both requests */

    if (!file || !request_argument(request, &handle, sizeof handle) || !use_handle(session, file, handle))
        return false;
    if (request->header.opcode == FUSE_RELEASE) {
        if (!list_as_used(opens, file))
            return false;
        if (opens->kept.buf && !drop_kept_open(&opens->kept, handle))
            return false; /* a predecessor has released it, so it is not counted here */
        assert(opens->held >= file->opens);
        file->opens--;
        opens->held--;
    }
    return reply_with(request, NULL, 0);
}

static bool read_inline(struct records *records, struct request *request, struct inode_record *file,
                        const struct fuse_read_in *asked)
{
    struct blob *data = file->data;
    size_t start = Py_MIN(asked->offset, data->size);
    size_t count = Py_MIN(asked->size, data->size - start);

    data->read_bytes += count; /* a program may begin with the end, as with a footer */
    if (file->loaded_as && data->read_bytes >= data->size)
        request->reply.blob = inode_swap_data(records, file, NULL); /* the kernel caches them from now on */
    else
        request->reply.blob = blob_get(data);
    return reply_with(request, data->bytes + start, count);
}

bool answer_read(struct session *session, struct request *request)
{
    struct inode_record *file = inode_with(&session->records, request->header.nodeid, PART_OPENS);
    struct fuse_read_in asked;

    if (!request_argument(request, &asked, sizeof asked) || request->left_s <= 0)
        return false;
    if (file && (use_handle(session, file, asked.fh) || file->loaded_as)) {
        if (file->data)
            return !reads_directly(&asked) && read_inline(&session->records, request, file, &asked);
        if (file->loaded_as && !file->attr.size)
            return reply_with(request, NULL, 0);
    }
    return read_from_chunks(session, request, &asked);
}

void opens_end(struct opens *opens)
{
    PyBuffer_Release(&opens->kept);
    opens->kept.buf = NULL;
    opens->maps_ids = false;
    opens->held = 0;
    opens->just_opened.lists[opens->just_opened.filling].count = 0;
    opens->just_used.lists[opens->just_used.filling].count = 0;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *take_files(struct session *session, struct file_lists *lists, unsigned char mark)
{
    struct file_list *filled = &lists->lists[lists->filling];
    PyObject *list = PyList_New(0);

    mutex_lock(&session->records.lock);
    lists->filling ^= 1;
    mutex_unlock(&session->records.lock);
    for (size_t i = 0; i < filled->count; i++) {
        struct inode_record *file = inode_find(&session->records, filled->nodes[i]);

        if (file)
            file->marks &= (unsigned char)~mark;
        list_append(&list, PyLong_FromUnsignedLongLong(filled->nodes[i]));
    }
    filled->count = 0;
    return list;
}

static PyObject *just_opened(PyObject *module, PyObject *Py_UNUSED(args))
{
    return take_files(session_of(module), &session_of(module)->opens.just_opened, MARK_OPENED);
}

static PyObject *just_used(PyObject *module, PyObject *Py_UNUSED(args))
{
    return take_files(session_of(module), &session_of(module)->opens.just_used, MARK_USED);
}

static PyObject *keep_opens(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    Py_buffer given, before = session->opens.kept;

    if (!PyArg_ParseTuple(args, "w*", &given))
        return NULL;
    if ((size_t)given.len < sizeof(struct kept_open) || (uintptr_t)given.buf % _Alignof(struct kept_open)) {
        PyBuffer_Release(&given);
        return PyErr_Format(PyExc_ValueError, "memory: an aligned array of at least one handle");
    }
    mutex_lock(&session->records.lock);
    session->opens.kept = given;
    mutex_unlock(&session->records.lock);
    PyBuffer_Release(&before);
    Py_RETURN_NONE;
}

static PyObject *count_open(PyObject *module, PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(session_of(module)->opens.held);
}

static PyObject *opened(PyObject *module, PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(session_of(module)->opens.opened);
}

static PyObject *check_opens(PyObject *module, PyObject *root_uid)
{
    struct session *session = session_of(module);
    long long uid = root_uid == Py_None ? 0 : PyLong_AsLongLong(root_uid);

    if (PyErr_Occurred())
        return NULL;
    mutex_lock(&session->records.lock);
    session->opens.maps_ids = root_uid != Py_None;
    session->opens.root_uid = uid;
    session->opens.outsiders = (struct outsiders){0};
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

PyMethodDef opens_methods[] = {
    {"just_opened", just_opened, METH_NOARGS, NULL},
    {"keep_opens", keep_opens, METH_VARARGS, NULL},
    {"count_open", count_open, METH_NOARGS, NULL},
    {"opened", opened, METH_NOARGS, NULL},
    {"check_opens", check_opens, METH_O, NULL},
    {"just_used", just_used, METH_NOARGS, NULL},
    {0},
};
