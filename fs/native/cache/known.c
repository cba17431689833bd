#include "cache/known.h"

#include "core/session.h"

static bool is_in_any(PyObject *tables, PyObject *key)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(tables); i++)
        if (PySequence_Contains(PyTuple_GET_ITEM(tables, i), key))
            return true;
    return false;
}

/* Ends a check, and releases its key. */
static bool conclude(PyObject *key, bool holds)
{
    holds &= !PyErr_Occurred();
    PyErr_Clear();
    Py_XDECREF(key);
    return holds;
}

/* The value of a numeric field of the lease; 0 after a failure. */
static uint64_t number_in(PyObject *lease, const char *field)
{
    PyObject *value = PyObject_GetAttrString(lease, field);
    uint64_t number = value ? PyLong_AsUnsignedLongLong(value) : 0;

    return conclude(value, true) ? number : 0;
}

static bool lacks_name(PyObject *names, const char *name, size_t length)
{
    PyObject *key = names ? PyBytes_FromStringAndSize(name, (Py_ssize_t)length) : NULL;

    return conclude(key, !key || !PySequence_Contains(names, key));
}

PyObject *known_lease(const struct known *known, uint64_t directory, const char *name, size_t length, uint64_t *index)
{
    PyObject *key = known->owner ? PyLong_FromUnsignedLongLong(directory) : NULL;
    PyObject *lease = key ? PyDict_GetItem(known->leases, key) : NULL;

    *index = 0;
    if (lease && !is_in_any(known->directories, key) && lacks_name(PyDict_GetItem(known->names, key), name, length))
        *index = number_in(lease, "index");
    return conclude(key, *index != 0) ? Py_XNewRef(lease) : NULL;
}

bool known_covers(const struct known *known, PyObject *lease, uint64_t ino)
{
    uint64_t number = number_in(lease, "number");
    PyObject *key = PyLong_FromUnsignedLongLong(ino);
    PyObject *busy = key ? PyObject_GetAttrString(lease, "busy") : NULL;
    PyObject *invalidated = busy ? PyDict_GetItem(known->invalidated, key) : NULL;
    bool covers =
        busy && !PySequence_Contains(busy, key) && (invalidated ? PyLong_AsUnsignedLongLong(invalidated) : 0) < number;

    Py_XDECREF(busy);
    return conclude(key, covers);
}

bool known_admits(const struct known *known, struct fetched *file)
{
    PyObject *key = known->owner ? PyLong_FromUnsignedLongLong(file->attr.ino) : NULL;
    PyObject *pages = key ? PyDict_GetItem(known->pages, key) : NULL;

    file->keep = pages && PyLong_AsUnsignedLongLong(pages) == file->data_version;
    return conclude(key, key && (!pages || file->keep) && !is_in_any(known->inodes, key));
}

void known_end(struct known *known)
{
    Py_CLEAR(known->owner);
}

static PyObject *share_known(PyObject *module, PyObject *tables)
{
    struct known *known = &session_of(module)->known, given = {.owner = tables};

    if (!PyArg_ParseTuple(tables, "O!O!O!O!O!O!", &PyDict_Type, &given.leases, &PyDict_Type, &given.invalidated,
                          &PyDict_Type, &given.names, &PyDict_Type, &given.pages, &PyTuple_Type, &given.directories,
                          &PyTuple_Type, &given.inodes))
        return NULL;
    Py_INCREF(tables);
    known_end(known);
    *known = given;
    Py_RETURN_NONE;
}

PyMethodDef known_methods[] = {
    {"share_known", share_known, METH_O, NULL},
    {0},
};
