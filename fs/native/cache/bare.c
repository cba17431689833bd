#include "cache/bare.h"

#include "cache/loaded.h"
#include "core/lease_clock.h"
#include "core/node_table.h"
#include "core/reply.h"

static struct node_table bare = {.entry_size = sizeof(uint64_t), .count_max = BARE_MAX};
static uint64_t answered;

void bare_end(void)
{
    node_table_clear(&bare);
}

static bool begins(const char *name, const char *with)
{
    return !strncmp(name, with, strlen(with));
}

/* Whether an inode without stored attributes lacks this one. The other names are derived from the inode, or are
 * invalid. The same rule as in fs/vfs/xattrs.py. */
static bool may_be_absent(const char *name)
{
    if (!strcmp(name, "system.posix_acl_access") || !strcmp(name, "system.posix_acl_default"))
        return true;
    if (!begins(name, "user.") && !begins(name, "security.") && !begins(name, "trusted."))
        return false;
    return !begins(name, "trusted.shoal.") && name[strlen(name) - 1] != '.';
}

static bool is_bare(uint64_t node)
{
    const struct loaded *file = loaded_find(node);

    return file ? file->is_bare : node_table_find(&bare, node) != NULL;
}

bool attributes_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct fuse_getxattr_in asked;
    struct fuse_getxattr_out none = {0};
    const char *name = (const char *)body + sizeof asked;

    if (size < sizeof asked || !is_bare(header->nodeid) || lease_left_s() <= 0)
        return false;
    if (header->opcode == FUSE_GETXATTR) {
        if (!memchr(name, 0, size - sizeof asked) || !may_be_absent(name))
            return false;
        send_reply(header->unique, ENODATA, NULL, 0);
    } else {
        memcpy(&asked, body, sizeof asked);
        send_reply(header->unique, 0, &none,
                   asked.size ? 0 : sizeof none); /* 0: the caller asks for the length of the list */
    }
    answered++;
    return true;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *offer_bare(PyObject *Py_UNUSED(self), PyObject *args)
{
    PyObject *given, *nodes;

    if (!PyArg_ParseTuple(args, "O", &given) || !(nodes = PySequence_Fast(given, "nodes: a sequence of numbers")))
        return NULL;
    for (Py_ssize_t i = 0; i < PySequence_Fast_GET_SIZE(nodes) && !PyErr_Occurred(); i++) {
        unsigned long long node = PyLong_AsUnsignedLongLong(PySequence_Fast_GET_ITEM(nodes, i));
        if (!PyErr_Occurred())
            node_table_put(&bare, node); /* the inodes before an invalid one stay offered */
    }
    Py_DECREF(nodes);
    if (PyErr_Occurred())
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *withdraw_bare(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    void *entry;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    entry = node_table_find(&bare, node);
    if (entry)
        node_table_take_out(&bare, entry);
    Py_RETURN_NONE;
}

static PyObject *withdraw_all_bare(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    bare_end();
    Py_RETURN_NONE;
}

static PyObject *found_bare(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(answered);
}

PyMethodDef bare_methods[] = {
    {"offer_bare", offer_bare, METH_VARARGS, NULL},
    {"withdraw_bare", withdraw_bare, METH_VARARGS, NULL},
    {"withdraw_all_bare", withdraw_all_bare, METH_NOARGS, NULL},
    {"found_bare", found_bare, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
