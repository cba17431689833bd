#include "core/askers.h"

#include <stdbool.h>
#include <stdint.h>

#include "core/node_table.h"

struct asker {
    uint64_t thread; /* the thread id in the kernel's requests */
    uint64_t asked;  /* the counter at its last request; 0: none yet */
};

static struct node_table askers = {.entry_size = sizeof(struct asker), .count_max = ASKERS_MAX};
static uint64_t moment; /* incremented for each recorded request */

void asker_heard(const struct fuse_in_header *header)
{
    struct asker *asker;

    if (askers.count && (asker = node_table_find(&askers, header->pid)))
        asker->asked = ++moment;
}

void askers_end(void)
{
    node_table_clear(&askers);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *listen_to(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned int thread;

    if (!PyArg_ParseTuple(args, "I", &thread))
        return NULL;
    if (thread && !node_table_put(&askers, thread)) {
        node_table_clear(&askers);
        node_table_put(&askers, thread);
    }
    return PyLong_FromUnsignedLongLong(moment);
}

static PyObject *has_asked(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned int thread;
    unsigned long long since;
    struct asker *asker;

    if (!PyArg_ParseTuple(args, "IK", &thread, &since))
        return NULL;
    asker = node_table_find(&askers, thread);
    return PyBool_FromLong(asker && asker->asked > since);
}

PyMethodDef askers_methods[] = {
    {"listen_to", listen_to, METH_VARARGS, NULL},
    {"has_asked", has_asked, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
