#include "remote/lines.h"

#include "core/node_table.h"
#include "remote/tls.h"

#define LINES_MAX 1024

struct lent {
    uint64_t key;
    struct line *line;
};

static struct node_table lines = {.entry_size = sizeof(struct lent), .count_max = LINES_MAX};

struct line *lines_find(uint64_t key)
{
    const struct lent *lent = node_table_find(&lines, key);

    return lent && line_state(lent->line) == LINE_OPEN ? lent->line : NULL;
}

static void give_up(struct line *line)
{
    line_close(line);
    line_release(line);
}

void lines_end(void)
{
    for (struct lent *lent = NULL; (lent = node_table_next(&lines, lent));)
        give_up(lent->line);
    node_table_clear(&lines);
}

/* --- what Python sees --------------------------------------------------------------------------------------------- */

static const char use_tls_doc[] = "use_tls(library) -> bool\n\n"
    "TLS sessions that this thread creates from now on can be lent. The library is that of the module _ssl. False if it does "
    "not lead to OpenSSL.";

static PyObject *use_tls(PyObject *self, PyObject *args)
{
    const char *library;

    (void)self;
    return PyArg_ParseTuple(args, "y", &library) ? PyBool_FromLong(tls_with(library)) : NULL;
}

static const char lend_line_doc[] = "lend_line(key, fd, finished, patience_ms) -> bool\n\n"
    "Pieces with this key, which is not 0 and not in use, are fetched over a duplicate of the socket. finished names its TLS "
    "session, which Python must keep and not use until the recall; empty: it has none. A GET that takes longer than "
    "patience_ms ends the line. False if there is no room, or no such session.";

static PyObject *lend_line(PyObject *self, PyObject *args)
{
    unsigned long long key;
    const char *finished;
    Py_ssize_t size;
    unsigned patience_ms;
    int fd;
    struct lent *lent;

    (void)self;
    if (!PyArg_ParseTuple(args, "Kiy#I", &key, &fd, &finished, &size, &patience_ms))
        return NULL;
    if (!(lent = node_table_put(&lines, key)) || lent->line)
        Py_RETURN_FALSE;
    if ((lent->line = line_new(fd, finished, (size_t)size, patience_ms)))
        Py_RETURN_TRUE;
    node_table_take_out(&lines, lent);
    Py_RETURN_FALSE;
}

static const char recall_line_doc[] = "recall_line(key)\n\nClose it. READs that wait for it are returned.";

static PyObject *recall_line(PyObject *self, PyObject *args)
{
    unsigned long long key;
    struct lent *lent;

    (void)self;
    if (!PyArg_ParseTuple(args, "K", &key))
        return NULL;
    if ((lent = node_table_find(&lines, key))) {
        give_up(lent->line);
        node_table_take_out(&lines, lent);
    }
    Py_RETURN_NONE;
}

static const char line_status_doc[] = "line_status(key) -> (state, replies)\n\nOne that is not lent counts as closed.";

static PyObject *line_status(PyObject *self, PyObject *args)
{
    unsigned long long key;
    const struct lent *lent;

    (void)self;
    if (!PyArg_ParseTuple(args, "K", &key))
        return NULL;
    if (!(lent = node_table_find(&lines, key)))
        return Py_BuildValue("ii", LINE_CLOSED, 0);
    return Py_BuildValue("iK", line_state(lent->line), (unsigned long long)line_replies(lent->line));
}

PyMethodDef lines_methods[] = {
    {"use_tls", use_tls, METH_VARARGS, use_tls_doc},
    {"lend_line", lend_line, METH_VARARGS, lend_line_doc},
    {"recall_line", recall_line, METH_VARARGS, recall_line_doc},
    {"line_status", line_status, METH_VARARGS, line_status_doc},
    {NULL, NULL, 0, NULL},
};
