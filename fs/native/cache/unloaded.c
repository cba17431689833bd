#include "cache/unloaded.h"

#include "core/lists.h"
#include "core/session.h"

static void reset(struct node_table *table)
{
    node_table_clear(table);
    *table = (struct node_table){.entry_size = sizeof(uint64_t), .count_max = SIZE_MAX};
}

void unloaded_clear(struct unloaded *unloaded)
{
    reset(&unloaded->older.nodes);
    reset(&unloaded->newer.nodes);
}

bool unloaded_add(struct unloaded *unloaded, const struct inode_record *file)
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

PyMethodDef unloaded_methods[] = {
    {"take_shown", take_shown, METH_NOARGS, NULL},
    {0},
};
