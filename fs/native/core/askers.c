#include "core/askers.h"

#include "core/lease_clock.h"
#include "core/node_table.h"

struct asker {
    uint64_t thread; /* the thread id in the kernel's requests */
    uint64_t asked; /* the counter at its last request; 0: none yet */
    uint64_t node; /* of the entry that answered that request; 0: none did */
    double sent_s;
};

static struct node_table askers = {.entry_size = sizeof(struct asker), .count_max = ASKERS_MAX};
static uint64_t moment; /* incremented for each recorded request */

void asker_heard(const struct fuse_in_header *header)
{
    struct asker *asker;

    if (askers.count && (asker = node_table_find(&askers, header->pid)))
        *asker = (struct asker){.thread = header->pid, .asked = ++moment};
}

static struct asker *record_of(uint64_t thread)
{
    if (askers.count == ASKERS_MAX && !node_table_find(&askers, thread))
        node_table_clear(&askers);
    return node_table_put(&askers, thread);
}

void asker_gets(const struct fuse_in_header *header, uint64_t node)
{
    /* Threads of other PID namespaces all have the number 0, so they take turns at keys whose low half is 0. */
    struct asker *asker = record_of(header->pid ? header->pid : (1 + ++moment % (ASKERS_MAX / 4)) << 32);

    if (asker)
        *asker = (struct asker){asker->thread, asker->asked, node, lease_now_s()};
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
    if (thread)
        record_of(thread);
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

static PyObject *entries_sent(PyObject *Py_UNUSED(self), PyObject *args)
{
    double within_s, now_s = lease_now_s();
    PyObject *found = PyArg_ParseTuple(args, "d", &within_s) ? PyBytes_FromStringAndSize(NULL, 0) : NULL;

    for (struct asker *asker = NULL; found && (asker = node_table_next(&askers, asker));)
        if (asker->node && now_s - asker->sent_s < within_s) {
            struct {
                uint64_t thread;
                double age_s;
                uint64_t node;
            } one = {(uint32_t)asker->thread, now_s - asker->sent_s, asker->node};

            PyBytes_ConcatAndDel(&found, PyBytes_FromStringAndSize((const char *)&one, sizeof one));
        }
    return found;
}

PyMethodDef askers_methods[] = {
    {"entries_sent", entries_sent, METH_VARARGS, NULL},
    {"listen_to", listen_to, METH_VARARGS, NULL},
    {"has_asked", has_asked, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
