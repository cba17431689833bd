#include "remote/lines.h"

#include "core/node_table.h"
#include "remote/tls.h"

#define LINES_MAX 1024

struct line_slot {
    uint64_t key;
    struct line *line;
};

static struct node_table lines = {.entry_size = sizeof(struct line_slot), .count_max = LINES_MAX};

struct line *lines_find(uint64_t key)
{
    const struct line_slot *slot = node_table_find(&lines, key);

    return slot && line_state(slot->line) == LINE_OPEN ? slot->line : NULL;
}

static void give_up(struct line *line)
{
    line_close(line);
    line_release(line);
}

void lines_end(void)
{
    for (struct line_slot *slot = NULL; (slot = node_table_next(&lines, slot));)
        give_up(slot->line);
    node_table_clear(&lines);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static const char use_tls_doc[] = "use_tls(library) -> bool\n\n"
    "Allow add_line() for TLS sessions that this thread creates from now on. library: that of the module _ssl. False "
    "if OpenSSL cannot be found through it.";

static PyObject *use_tls(PyObject *self, PyObject *args)
{
    const char *library;

    (void)self;
    return PyArg_ParseTuple(args, "y", &library) ? PyBool_FromLong(tls_with(library)) : NULL;
}

static const char add_line_doc[] = "add_line(key, fd, finished, timeout_ms) -> bool\n\n"
    "Fetch pieces with this key, which must be unused and not 0, over a duplicate of the socket. finished identifies "
    "its TLS session, which Python must keep and not use until recall_line(); empty: no TLS. A GET that takes longer "
    "than timeout_ms ends the line. False if the table is full, or there is no such session.";

static PyObject *add_line(PyObject *self, PyObject *args)
{
    unsigned long long key;
    const char *finished;
    Py_ssize_t size;
    unsigned timeout_ms;
    int fd;
    struct line_slot *slot;

    (void)self;
    if (!PyArg_ParseTuple(args, "Kiy#I", &key, &fd, &finished, &size, &timeout_ms))
        return NULL;
    if (!(slot = node_table_put(&lines, key)) || slot->line)
        Py_RETURN_FALSE;
    if ((slot->line = line_new(fd, finished, (size_t)size, timeout_ms)))
        Py_RETURN_TRUE;
    node_table_take_out(&lines, slot);
    Py_RETURN_FALSE;
}

static const char recall_line_doc[] = "recall_line(key)\n\n"
    "Close the line. READs that wait for it are returned to Python.";

static PyObject *recall_line(PyObject *self, PyObject *args)
{
    unsigned long long key;
    struct line_slot *slot;

    (void)self;
    if (!PyArg_ParseTuple(args, "K", &key))
        return NULL;
    if ((slot = node_table_find(&lines, key))) {
        give_up(slot->line);
        node_table_take_out(&lines, slot);
    }
    Py_RETURN_NONE;
}

static const char line_status_doc[] = "line_status(key) -> (state, replies)\n\nAn unknown key counts as closed.";

static PyObject *line_status(PyObject *self, PyObject *args)
{
    unsigned long long key;
    const struct line_slot *slot;

    (void)self;
    if (!PyArg_ParseTuple(args, "K", &key))
        return NULL;
    if (!(slot = node_table_find(&lines, key)))
        return Py_BuildValue("ii", LINE_CLOSED, 0);
    return Py_BuildValue("iK", line_state(slot->line), (unsigned long long)line_replies(slot->line));
}

PyMethodDef lines_methods[] = {
    {"use_tls", use_tls, METH_VARARGS, use_tls_doc},
    {"add_line", add_line, METH_VARARGS, add_line_doc},
    {"recall_line", recall_line, METH_VARARGS, recall_line_doc},
    {"line_status", line_status, METH_VARARGS, line_status_doc},
    {NULL, NULL, 0, NULL},
};
