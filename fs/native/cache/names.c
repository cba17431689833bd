#include "cache/names.h"

#include <stdlib.h>
#include <string.h>

#include "cache/entries.h"
#include "create/granted.h"
#include "core/lease_clock.h"
#include "core/name_table.h"
#include "cache/node_attributes.h"
#include "core/node_table.h"
#include "core/reply.h"

struct offered_name {
    struct named key;
    uint64_t node; /* the inode of the name; 0: the name does not exist */
    bool used; /* since make_room() last visited it */
    struct offered_name *next, *previous; /* in the same directory, in no order */
    char bytes[];
};

struct directory {
    uint64_t node;
    struct offered_name *first;
};

/* Invariant: each name in the table is in the list of its directory, and no list is empty. */
static struct {
    struct name_table table;
    struct node_table directories;
    size_t hand; /* where make_room() continues */
    uint64_t answered;
} names = {.directories = {.entry_size = sizeof(struct directory), .count_max = OFFERED_NAMES_MAX}};

static struct offered_name *find(uint64_t parent, const char *bytes, size_t length)
{
    return (struct offered_name *)name_table_find(&names.table, parent, bytes, length);
}

static void forget(struct offered_name *name)
{
    name_table_remove(&names.table, &name->key);
    if (name->next)
        name->next->previous = name->previous;
    if (name->previous) {
        name->previous->next = name->next;
    } else {
        struct directory *directory = node_table_find(&names.directories, name->key.parent);

        directory->first = name->next;
        if (!directory->first)
            node_table_take_out(&names.directories, directory);
    }
    free(name);
}

static void forget_all_in(uint64_t parent)
{
    struct directory *directory;

    while ((directory = node_table_find(&names.directories, parent)))
        forget(directory->first);
}

static void let_go(struct named *key)
{
    free(key);
}

void names_end(void)
{
    name_table_clear(&names.table, let_go);
    node_table_clear(&names.directories);
    node_attributes_withdraw_all();
}

/* Second chance (Tanenbaum, Modern Operating Systems, 3.4.4): a name that was used stays for another round. */
static void make_room(void)
{
    while (names.table.count >= OFFERED_NAMES_MAX) {
        struct offered_name *next = (struct offered_name *)name_table_next(&names.table, &names.hand);

        if (next->used)
            next->used = false;
        else
            forget(next);
    }
}

/* Without memory the name is not offered. */
static bool offer(uint64_t parent, const char *bytes, size_t length, uint64_t node)
{
    struct offered_name *name = find(parent, bytes, length);
    struct directory *directory;

    if (name) {
        name->node = node;
        return true;
    }
    make_room();
    directory = node_table_put(&names.directories, parent);
    name = directory ? malloc(sizeof *name + length) : NULL;
    if (name) {
        *name = (struct offered_name){.node = node, .next = directory->first};
        memcpy(name->bytes, bytes, length);
        name->key = (struct named){.parent = parent, .length = length, .bytes = name->bytes};
        if (name_table_add(&names.table, &name->key)) {
            if (directory->first)
                directory->first->previous = name;
            directory->first = name;
            return true;
        }
        free(name);
    }
    if (directory && !directory->first)
        node_table_take_out(&names.directories, directory);
    return false;
}

/* The attributes of a directory change with each file that is created in it locally. NULL: Python has to be asked. */
static struct fuse_attr *attributes_now(uint64_t node)
{
    struct grant *grant = granted_find(node);

    if (!grant)
        return node_attributes_find(node);
    return grant->described && !grant->over ? &grant->attr : NULL;
}

bool lookup_here(const struct fuse_in_header *header, const void *body, size_t size)
{
    const char *bytes = body, *end = names.table.count ? memchr(body, 0, size) : NULL;
    struct offered_name *name = end ? find(header->nodeid, bytes, (size_t)(end - bytes)) : NULL;
    const struct fuse_attr *attr = name && name->node ? attributes_now(name->node) : NULL;
    struct fuse_entry_out answer = {0};
    double left_s;

    if (!name || (name->node && !attr) || (left_s = lease_left_s()) <= 0)
        return false;
    if (attr)
        answer.attr = *attr;
    answer.nodeid = name->node;
    set_entry_validity(header, &answer, left_s);
    send_reply(header->unique, 0, &answer, sizeof answer);
    names.answered++;
    name->used = true;
    if (kernel_keeps_names())
        forget(name);
    return true;
}

bool stat_here(const struct fuse_in_header *header, const void *Py_UNUSED(body), size_t Py_UNUSED(size))
{
    const struct fuse_attr *attr = attributes_now(header->nodeid);
    struct fuse_attr_out answer = {0};
    double left_s = attr ? lease_left_s() : 0;

    if (left_s <= 0)
        return false;
    set_attr_validity(&answer, left_s);
    answer.attr = *attr;
    send_reply(header->unique, 0, &answer, sizeof answer);
    return true;
}

void names_forget(uint64_t parent, const char *bytes, size_t length)
{
    struct offered_name *name = find(parent, bytes, length);

    if (name)
        forget(name);
}

void names_count_unlinked(uint64_t parent, uint64_t at_ns)
{
    struct fuse_attr *attr = attributes_now(parent);

    if (attr) {
        attr->size--;
        attr->mtime = attr->ctime = at_ns / NS;
        attr->mtimensec = attr->ctimensec = at_ns % NS;
    }
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

/* A directory's attributes change with each file that is created in it locally: describe() has them. */
static void offer_attr(uint64_t node, const struct fuse_attr *attr)
{
    if (!granted_find(node))
        node_attributes_offer(node, attr);
}

static PyObject *offer_name(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long parent;
    const char *bytes, *attributes;
    Py_ssize_t length, size;
    struct fuse_attr attr = {0};

    if (!PyArg_ParseTuple(args, "Ky#y#", &parent, &bytes, &length, &attributes, &size))
        return NULL;
    if ((size && size != sizeof attr) || !length || length > NAME_BYTES_MAX || memchr(bytes, 0, (size_t)length))
        return PyErr_Format(PyExc_ValueError, "a name, and a struct fuse_attr or nothing");
    memcpy(&attr, attributes, (size_t)size);
    if (!offer(parent, bytes, (size_t)length, attr.ino))
        Py_RETURN_FALSE;
    if (attr.ino)
        offer_attr(attr.ino, &attr);
    Py_RETURN_TRUE;
}

static PyObject *offer_attributes(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    const char *attributes;
    Py_ssize_t size;
    struct fuse_attr attr;

    if (!PyArg_ParseTuple(args, "Ky#", &node, &attributes, &size))
        return NULL;
    if (size != sizeof attr)
        return PyErr_Format(PyExc_ValueError, "attributes: a struct fuse_attr");
    memcpy(&attr, attributes, sizeof attr);
    offer_attr(node, &attr);
    Py_RETURN_NONE;
}

static PyObject *offer_listed(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long parent;
    PyObject *entries;

    if (!PyArg_ParseTuple(args, "KO!", &parent, &PyList_Type, &entries))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(entries) && !PyErr_Occurred(); i++) {
        PyObject *given = Py_NewRef(PyList_GET_ITEM(entries, i));
        struct listed_entry entry;

        if (entry_parse(given, &entry) && entry.keeps_name && entry.keeps_attributes &&
            offer(parent, entry.name, entry.length, entry.attr.ino))
            offer_attr(entry.attr.ino, &entry.attr);
        Py_DECREF(given);
    }
    if (PyErr_Occurred())
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *withdraw_name(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long parent;
    const char *bytes;
    Py_ssize_t length;

    if (!PyArg_ParseTuple(args, "Ky#", &parent, &bytes, &length))
        return NULL;
    names_forget(parent, bytes, (size_t)length);
    node_attributes_withdraw(parent);
    Py_RETURN_NONE;
}

static PyObject *withdraw_names(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long parent;

    if (!PyArg_ParseTuple(args, "K", &parent))
        return NULL;
    forget_all_in(parent);
    node_attributes_withdraw(parent);
    Py_RETURN_NONE;
}

static PyObject *withdraw_attributes(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    node_attributes_withdraw(node);
    Py_RETURN_NONE;
}

static PyObject *withdraw_all_names(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    names_end();
    Py_RETURN_NONE;
}

static PyObject *looked_up(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return PyLong_FromUnsignedLongLong(names.answered);
}

PyMethodDef names_methods[] = {
    {"offer_name", offer_name, METH_VARARGS, NULL},
    {"offer_attributes", offer_attributes, METH_VARARGS, NULL},
    {"offer_listed", offer_listed, METH_VARARGS, NULL},
    {"withdraw_name", withdraw_name, METH_VARARGS, NULL},
    {"withdraw_names", withdraw_names, METH_VARARGS, NULL},
    {"withdraw_attributes", withdraw_attributes, METH_VARARGS, NULL},
    {"withdraw_all_names", withdraw_all_names, METH_NOARGS, NULL},
    {"looked_up", looked_up, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
