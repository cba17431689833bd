#include "cache/unloaded.h"

#include "core/lists.h"
#include "core/session.h"

struct references {
    unsigned long long node, count, size, mtime, data_version;
    unsigned mtimensec;
};

static void reset(struct node_table *table, size_t entry_size)
{
    node_table_clear(table);
    *table = (struct node_table){.entry_size = entry_size, .count_max = SIZE_MAX};
}

void unloaded_clear(struct unloaded *unloaded)
{
    reset(&unloaded->older.nodes, sizeof(uint64_t));
    reset(&unloaded->newer.nodes, sizeof(uint64_t));
    reset(&unloaded->references, sizeof(struct references));
}

static bool add_shown(struct unloaded *unloaded, const struct inode_record *file)
{
    double now_s = lease_now_s();

    if (now_s > unloaded->older.until_s) {
        struct shown emptied = unloaded->older;

        node_table_clear(&emptied.nodes);
        unloaded->older = unloaded->newer;
        unloaded->newer = emptied;
    }
    if (now_s > file->shown_until_s)
        return true;
    unloaded->newer.until_s = Py_MAX(unloaded->newer.until_s, file->shown_until_s);
    return node_table_put(&unloaded->newer.nodes, file->node) != NULL;
}

bool unloaded_add(struct unloaded *unloaded, const struct inode_record *file, unsigned references)
{
    if (references) {
        struct references *one = node_table_put(&unloaded->references, file->node);

        if (!one)
            return false;
        one->count += references;
        one->size = file->attr.size;
        one->mtime = file->attr.mtime;
        one->mtimensec = file->attr.mtimensec;
        one->data_version = file->data_version;
    }
    return add_shown(unloaded, file);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static void append_nodes(PyObject **list, const struct node_table *nodes)
{
    for (uint64_t *node = NULL; *list && (node = node_table_next(nodes, node));)
        list_append(list, PyLong_FromUnsignedLongLong(*node));
}

static PyObject *take_shown(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct unloaded *unloaded = &session_of(module)->unloaded;
    PyObject *list = PyList_New(0);

    append_nodes(&list, &unloaded->older.nodes);
    append_nodes(&list, &unloaded->newer.nodes);
    if (list) {
        node_table_clear(&unloaded->older.nodes);
        node_table_clear(&unloaded->newer.nodes);
    }
    return list;
}

static PyObject *drop_references(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node, count, dropped;
    struct inode_record *file;
    struct references *one;

    if (!PyArg_ParseTuple(args, "KK", &node, &count))
        return NULL;
    one = node_table_find(&session->unloaded.references, node);
    if (one) {
        dropped = Py_MIN(count, one->count);
        one->count -= dropped;
        count -= dropped;
        if (!one->count)
            node_table_take_out(&session->unloaded.references, one);
    }
    file = inode_with(&session->records, node, PART_LOADED);
    if (file && session->opens.are_refused) {
        unsigned counted = file->opens; /* handlers only add to it */

        dropped = Py_MIN(count, counted);
        file->opens -= (unsigned)dropped;
        count -= dropped;
    }
    return PyLong_FromUnsignedLongLong(count);
}

static PyObject *fields_of(const struct references *one)
{
    return Py_BuildValue("KKKLIK", one->node, one->count, one->size, one->mtime, one->mtimensec, one->data_version);
}

static PyObject *take_references(PyObject *module, PyObject *args)
{
    struct node_table *table = &session_of(module)->unloaded.references;
    struct references *one = NULL;
    unsigned long long node;
    PyObject *list;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    list = PyList_New(0);
    if (!node) {
        while (list && (one = node_table_next(table, one)))
            list_append(&list, fields_of(one));
        if (list)
            node_table_clear(table);
    } else if ((one = node_table_find(table, node))) {
        list_append(&list, fields_of(one));
        if (list)
            node_table_take_out(table, one);
    }
    return list;
}

PyMethodDef unloaded_methods[] = {
    {"take_shown", take_shown, METH_NOARGS, NULL},
    {"drop_references", drop_references, METH_VARARGS, NULL},
    {"take_references", take_references, METH_VARARGS, NULL},
    {0},
};
