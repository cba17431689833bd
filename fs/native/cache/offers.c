#include "cache/offers.h"

#include "cache/acls.h"
#include "cache/entries.h"
#include "core/lists.h"
#include "core/session.h"
#include "create/granted.h"

/* Offers the attributes, except those of a granted directory. These come from describe(), because they must include the
 * files that are created in it. */
static void put_attributes(struct session *session, uint64_t node, const struct fuse_attr *attr)
{
    if (!granted_find(&session->creates.grants, node))
        inode_offer_attributes(&session->records, node, attr, PART_ATTRIBUTES);
}

static bool is_name(const char *bytes, Py_ssize_t length)
{
    return length && length <= NAME_BYTES_MAX && !memchr(bytes, 0, (size_t)length);
}

static struct name_record *name_for_offer(struct records *records, uint64_t parent, const char *bytes, size_t length)
{
    struct name_record *name = name_find(records, parent, bytes, length);

    return name ? name : name_add(records, parent, bytes, length, false);
}

static void publish_name(struct records *records, struct name_record *name, uint64_t node, bool is_single)
{
    mutex_lock(&records->lock);
    name->node = node;
    name->is_single = is_single;
    name->is_valid = true;
    mutex_unlock(&records->lock);
}

static bool put_name(struct session *session, uint64_t parent, const char *bytes, size_t length,
                     const struct fuse_attr *attr)
{
    struct name_record *name = name_for_offer(&session->records, parent, bytes, length);

    if (!name || name->is_loaded)
        return name != NULL;
    if (attr->ino)
        put_attributes(session, attr->ino, attr);
    publish_name(&session->records, name, attr->ino, false);
    return true;
}

static PyObject *offer_name(PyObject *module, PyObject *args)
{
    unsigned long long parent;
    const char *bytes, *attributes;
    Py_ssize_t length, size;
    struct fuse_attr attr = {0};

    if (!PyArg_ParseTuple(args, "Ky#y#", &parent, &bytes, &length, &attributes, &size))
        return NULL;
    if ((size && size != sizeof attr) || !is_name(bytes, length))
        return PyErr_Format(PyExc_ValueError, "a name, and a struct fuse_attr or nothing");
    memcpy(&attr, attributes, (size_t)size);
    return PyBool_FromLong(put_name(session_of(module), parent, bytes, (size_t)length, &attr));
}

static PyObject *offer_single(PyObject *module, PyObject *args)
{
    struct records *records = &session_of(module)->records;
    unsigned long long parent, node;
    struct name_record *name;
    const char *bytes;
    Py_ssize_t length;

    if (!PyArg_ParseTuple(args, "Ky#K", &parent, &bytes, &length, &node))
        return NULL;
    if (!node || !is_name(bytes, length))
        return PyErr_Format(PyExc_ValueError, "a name, and the inode that it leads to");
    name = name_for_offer(records, parent, bytes, (size_t)length);
    if (name && !name->is_loaded)
        publish_name(records, name, node, true);
    Py_RETURN_NONE;
}

static PyObject *offer_attributes(PyObject *module, PyObject *args)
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
    put_attributes(session_of(module), node, &attr);
    Py_RETURN_NONE;
}

static PyObject *offer_listed(PyObject *module, PyObject *args)
{
    unsigned long long parent;
    PyObject *entries;

    if (!PyArg_ParseTuple(args, "KO!", &parent, &PyList_Type, &entries))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(entries) && !PyErr_Occurred(); i++) {
        PyObject *given = Py_NewRef(PyList_GET_ITEM(entries, i));
        struct listed_entry entry;

        if (entry_parse(given, &entry) && entry.keeps_name && entry.keeps_attributes)
            put_name(session_of(module), parent, entry.name, entry.length, &entry.attr);
        Py_DECREF(given);
    }
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *offer_bare(PyObject *module, PyObject *args)
{
    struct records *records = &session_of(module)->records;
    PyObject *given, *nodes;

    if (!PyArg_ParseTuple(args, "O", &given))
        return NULL;
    nodes = PySequence_Fast(given, "nodes: a sequence of numbers");
    for (Py_ssize_t i = 0; nodes && i < PySequence_Fast_GET_SIZE(nodes); i++) {
        uint64_t node = PyLong_AsUnsignedLongLong(PySequence_Fast_GET_ITEM(nodes, i));
        struct inode_record *inode;

        if (PyErr_Occurred())
            break;
        inode = inode_for_offer(records, node);
        if (inode) {
            mutex_lock(&records->lock);
            inode->parts |= PART_XATTRS;
            mutex_unlock(&records->lock);
        }
    }
    Py_XDECREF(nodes);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *offer(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct inode_record *inode;
    struct blob *data = NULL;
    PyObject *given = Py_None;
    unsigned long long node;
    int keep, is_watched = 0;

    if (!PyArg_ParseTuple(args, "Kp|Op", &node, &keep, &given, &is_watched))
        return NULL;
    if (given != Py_None && !(data = blob_share(given)))
        return NULL;
    inode = inode_for_offer(&session->records, node);
    if (inode) {
        mutex_lock(&session->records.lock);
        if (!(inode->parts & PART_OPENS))
            inode->keep = keep;
        inode->parts |= PART_OPENS;
        inode_set_watched(inode, is_watched);
        data = inode_swap_data(&session->records, inode, data);
        mutex_unlock(&session->records.lock);
        sections_wait_for(&session->replying, node); /* so that this thread has the last reference */
    }
    blob_put(data);
    return PyBool_FromLong(inode != NULL);
}

static PyObject *fields_of_inode(const struct inode_record *inode)
{
    unsigned long long size = inode->loaded_as ? inode->attr.size : inode->size;

    return Py_BuildValue("KIy#K", (unsigned long long)inode->node, inode->parts, (const char *)&inode->attr,
                         (Py_ssize_t)sizeof inode->attr, size);
}

static PyObject *fields_of_name(const struct name_record *name)
{
    return Py_BuildValue("Ky#KN", (unsigned long long)name->parent, name->bytes, (Py_ssize_t)name->length,
                         (unsigned long long)name->node, PyBool_FromLong(name->is_loaded));
}

static PyObject *copies(PyObject *module, PyObject *Py_UNUSED(args))
{
    const struct records *records = &session_of(module)->records;
    PyObject *inodes = PyList_New(0), *names = PyList_New(0);

    for (const struct inode_record *inode = NULL; inodes && (inode = inode_next(records, inode));)
        list_append(&inodes, fields_of_inode(inode));
    for (const struct name_record *name = NULL; names && (name = name_next(records, name));)
        list_append(&names, fields_of_name(name));
    return Py_BuildValue("NN", inodes, names);
}

static PyObject *set_clock(PyObject *Py_UNUSED(module), PyObject *args)
{
    long long offset_ns;

    if (!PyArg_ParseTuple(args, "L", &offset_ns))
        return NULL;
    set_present(offset_ns);
    Py_RETURN_NONE;
}

static PyObject *believe_until(PyObject *module, PyObject *args)
{
    double until_s;

    if (!PyArg_ParseTuple(args, "d", &until_s))
        return NULL;
    session_of(module)->leases.until_s = until_s;
    Py_RETURN_NONE;
}

static PyObject *keep_names(PyObject *module, PyObject *args)
{
    double entry_s, attr_s;

    if (!PyArg_ParseTuple(args, "dd", &entry_s, &attr_s))
        return NULL;
    session_of(module)->leases.entry_s = entry_s;
    session_of(module)->leases.attr_s = attr_s;
    Py_RETURN_NONE;
}

PyMethodDef offers_methods[] = {
    {"offer", offer, METH_VARARGS, NULL},
    {"offer_name", offer_name, METH_VARARGS, NULL},
    {"offer_single", offer_single, METH_VARARGS, NULL},
    {"offer_attributes", offer_attributes, METH_VARARGS, NULL},
    {"offer_listed", offer_listed, METH_VARARGS, NULL},
    {"offer_bare", offer_bare, METH_VARARGS, NULL},
    {"offer_acl", offer_acl, METH_VARARGS, NULL},
    {"copies", copies, METH_NOARGS, NULL},
    {"set_clock", set_clock, METH_VARARGS, NULL},
    {"believe_until", believe_until, METH_VARARGS, NULL},
    {"keep_names", keep_names, METH_VARARGS, NULL},
    {0},
};
