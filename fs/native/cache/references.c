/* The kernel's references to loaded files, where it reports no opens (fs/fuse/kernel_inodes.py). They outlast the
 * unloading. */
#include "cache/loaded.h"

#include "core/node_table.h"

struct references {
    unsigned long long node, count, size, mtime, data_version;
    unsigned mtimensec;
};

static struct node_table table = {.entry_size = sizeof(struct references), .count_max = SIZE_MAX};

bool references_add(const struct loaded *file)
{
    const struct fuse_attr *attr = &file->attr;
    struct references *one = node_table_put(&table, attr->ino);

    if (one)
        *one = (struct references){attr->ino,   one->count + 1,     attr->size,
                                   attr->mtime, file->data_version, attr->mtimensec};
    return one != NULL;
}

void references_end(void)
{
    node_table_clear(&table);
}

static PyObject *drop_references(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node, count, dropped = 0;
    struct references *one;

    if (!PyArg_ParseTuple(args, "KK", &node, &count))
        return NULL;
    if ((one = node_table_find(&table, node))) {
        dropped = count < one->count ? count : one->count;
        if (!(one->count -= dropped))
            node_table_take_out(&table, one);
    }
    return PyLong_FromUnsignedLongLong(count - dropped);
}

static PyObject *take_references(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    struct references *first;
    PyObject *list;

    if (!PyArg_ParseTuple(args, "K", &node) || !(list = PyList_New(0)))
        return NULL;
    first = node ? node_table_find(&table, node) : node_table_next(&table, NULL);
    for (struct references *one = first; list && one; one = node ? NULL : node_table_next(&table, one)) {
        PyObject *fields =
            Py_BuildValue("KKKLIK", one->node, one->count, one->size, one->mtime, one->mtimensec, one->data_version);

        if (!fields || PyList_Append(list, fields))
            Py_CLEAR(list);
        Py_XDECREF(fields);
    }
    if (list && !node)
        references_end();
    else if (list && first)
        node_table_take_out(&table, first);
    return list;
}

PyMethodDef references_methods[] = {
    {"drop_references", drop_references, METH_VARARGS,
     "drop_references(node, count) -> int\n\nReturns how many were not counted here."},
    {"take_references", take_references, METH_VARARGS,
     "take_references(node) -> list[References]\n\nOf this file; 0: of all."},
    {NULL, NULL, 0, NULL},
};
