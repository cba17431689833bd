#include "create/makes.h"

#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>

#include "create/granted.h"
#include "core/lease_clock.h"
#include "create/made_files.h"
#include "create/made_handover.h"
#include "cache/names.h"
#include "cache/node_attributes.h"
#include "core/receivers.h"
#include "core/reply.h"
#include "core/serve.h"

#define MADE_HERE ((uint64_t)1 << 62) /* set in the handle of every file that was created locally */
#define SMALL_FILES_MIN 16 /* then writes pass the page cache: the kernel drops the pages of a small file unread */
#define CROWDED_BYTES (MADE_BYTES_ALL_MAX / 4 * 3) /* then Python gets the LOOKUP before a CREATE, and makes room */

static struct {
    uint64_t next, end; /* reserved inode numbers */
    uint64_t handles; /* also the number of files created */
} makes;

bool deny_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct grant *grant = granted_find(header->nodeid);
    struct fuse_entry_out answer = {0};
    double left_s = grant && !grant->over && made_files.bytes < CROWDED_BYTES ? lease_left_s() : 0;
    size_t length;

    if (left_s <= 0 || !granted_parse(body, size, &length) || granted_name(grant, body, length))
        return false;
    set_entry_validity(header, &answer, left_s);
    send_reply(header->unique, 0, &answer, sizeof answer);
    return true;
}

/* Whether the request creates a file as Python would, judging only by the directory. */
static bool is_plain(const struct grant *grant, const struct fuse_in_header *header, const struct fuse_create_in *asked)
{
    if (asked->flags & (O_APPEND | O_DIRECT | O_SYNC | O_DSYNC | __O_TMPFILE) || asked->mode & (S_ISUID | S_ISGID))
        return false;
    return (S_ISREG(asked->mode) || !(asked->mode & S_IFMT)) && (!header->uid || header->uid == grant->uid);
}

bool make_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct grant *grant = granted_find(header->nodeid);
    struct fuse_create_in asked;
    const char *bytes = (const char *)body + sizeof asked;
    struct {
        struct fuse_entry_out entry;
        struct fuse_open_out open;
    } answer = {0};
    struct made_file *file;
    struct made_name *name;
    double left_s = grant && !grant->over ? lease_left_s() : 0;
    size_t length;

    if (left_s <= 0 || size < sizeof asked || !granted_parse(bytes, size - sizeof asked, &length))
        return false;
    memcpy(&asked, body, sizeof asked);
    if (!is_plain(grant, header, &asked) || !serve_is_able() || makes.next >= makes.end ||
        !made_files_has_room(&made_files, makes.next) || granted_name(grant, bytes, length))
        return false;
    name = granted_note(grant, bytes, length);
    file = name ? made_files_add(&made_files, makes.next, bytes, length) : NULL;
    if (!file)
        return false; /* the name stays without a file, and Python answers for it */
    name->file = file;
    file->entry = name;
    file->parent = header->nodeid;
    file->handle = MADE_HERE | ++makes.handles;
    file->mode = asked.mode & 07777;
    file->umask = asked.umask;
    file->flags = asked.flags | (grant->small_files >= SMALL_FILES_MIN && asked.flags & O_WRONLY ? O_DIRECT : 0);
    file->uid = header->uid;
    file->gid = header->gid;
    file->made_ns = present_ns();

    answer.entry.nodeid = file->node;
    made_file_describe(file, &answer.entry.attr);
    set_entry_validity(header, &answer.entry, left_s);
    answer.open.fh = file->handle;
    answer.open.open_flags = file->flags & O_DIRECT ? FOPEN_DIRECT_IO : 0;
    makes.next++;
    granted_count_made(grant, file->made_ns);
    names_forget(header->nodeid, bytes, length);
    notify_attributes(header->nodeid);
    if (send_reply(header->unique, 0, &answer, sizeof answer)) { /* the connection has ended */
        made_files_remove(&made_files, file);
        name->file = NULL;
        granted_forget(grant, name);
        grant->described = false;
    }
    return true;
}

void makes_end(void)
{
    granted_end_all();
    makes.next = makes.end = 0;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static bool note_names(struct grant *grant, PyObject *names)
{
    PyObject *all = PySequence_Fast(names, "names: a sequence of bytes");
    bool done = all != NULL;

    for (Py_ssize_t i = 0; done && i < PySequence_Fast_GET_SIZE(all); i++) {
        char *bytes;
        Py_ssize_t length;

        done = !PyBytes_AsStringAndSize(PySequence_Fast_GET_ITEM(all, i), &bytes, &length) &&
               (granted_name(grant, bytes, (size_t)length) || granted_note(grant, bytes, (size_t)length));
    }
    Py_XDECREF(all);
    return done;
}

static PyObject *make_in(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    unsigned int uid;
    PyObject *names;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "KOI", &node, &names, &uid))
        return NULL;
    grant = made_files_have_taker() ? granted_add(node, uid) : NULL;
    if (!grant)
        Py_RETURN_FALSE;
    node_attributes_withdraw(node); /* from now on describe() provides them */
    if (note_names(grant, names))
        Py_RETURN_TRUE;
    granted_end(grant);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_False);
}

static PyObject *may_exist(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    const char *bytes;
    Py_ssize_t length;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "Ky#", &node, &bytes, &length))
        return NULL;
    grant = granted_find(node);
    if (grant && !granted_name(grant, bytes, (size_t)length))
        granted_note(grant, bytes, (size_t)length); /* a full table ends the grant */
    Py_RETURN_NONE;
}

static PyObject *make_no_more(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    grant = granted_find(node);
    if (grant)
        granted_end(grant);
    receivers_flush();
    Py_RETURN_NONE;
}

static PyObject *describe_granted(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    const char *attributes;
    Py_ssize_t size;
    struct grant *grant;

    if (!PyArg_ParseTuple(args, "Kz#", &node, &attributes, &size))
        return NULL;
    if (attributes && size != sizeof grant->attr)
        return PyErr_Format(PyExc_ValueError, "attributes: a struct fuse_attr");
    grant = granted_find(node);
    if (grant) {
        grant->described = attributes != NULL;
        if (attributes)
            memcpy(&grant->attr, attributes, sizeof grant->attr);
        else
            receivers_flush();
    }
    Py_RETURN_NONE;
}

static PyObject *give_numbers(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long first, count;

    if (!PyArg_ParseTuple(args, "KK", &first, &count))
        return NULL;
    makes.next = first;
    makes.end = first + count;
    Py_RETURN_NONE;
}

static PyObject *numbers_left(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(makes.end - makes.next);
}

static PyObject *made(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(makes.handles);
}

PyMethodDef makes_methods[] = {
    {"make_in", make_in, METH_VARARGS, NULL},
    {"may_exist", may_exist, METH_VARARGS, NULL},
    {"make_no_more", make_no_more, METH_VARARGS, NULL},
    {"describe", describe_granted, METH_VARARGS, NULL},
    {"give_numbers", give_numbers, METH_VARARGS, NULL},
    {"numbers_left", numbers_left, METH_NOARGS, NULL},
    {"made", made, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
