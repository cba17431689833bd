#include "core/askers.h"

#include <stdbool.h>
#include <stdint.h>

#include "core/node_table.h"

struct asker {
    uint64_t thread; /* as the kernel calls it */
    uint64_t asked;  /* the moment of its last request; 0: none yet */
};

static struct node_table askers = {.entry_size = sizeof(struct asker), .count_max = ASKERS_MAX};
static uint64_t moment; /* goes up with each request that is noted */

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

/* --- what Python sees --------------------------------------------------------------------------------------------- */

static const char listen_to_doc[] = "listen_to(thread) -> int\n\nThe present moment, for has_asked().";

static PyObject *listen_to(PyObject *self, PyObject *args)
{
    unsigned int thread;

    (void)self;
    if (!PyArg_ParseTuple(args, "I", &thread))
        return NULL;
    if (thread && !node_table_put(&askers, thread)) {
        node_table_clear(&askers);
        node_table_put(&askers, thread);
    }
    return PyLong_FromUnsignedLongLong(moment);
}

static const char has_asked_doc[] = "has_asked(thread, since) -> bool\n\n"
                             "Whether the thread is known to have asked for something since then, and waited for the "
                             "answer.";

static PyObject *has_asked(PyObject *self, PyObject *args)
{
    unsigned int thread;
    unsigned long long since;
    struct asker *asker;

    (void)self;
    if (!PyArg_ParseTuple(args, "IK", &thread, &since))
        return NULL;
    asker = node_table_find(&askers, thread);
    return PyBool_FromLong(asker && asker->asked > since);
}

PyMethodDef askers_methods[] = {
    {"listen_to", listen_to, METH_VARARGS, listen_to_doc},
    {"has_asked", has_asked, METH_VARARGS, has_asked_doc},
    {NULL, NULL, 0, NULL},
};
