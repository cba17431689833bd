#include "core/askers.h"

#include "core/lease_clock.h"

#define WAYS 8 /* a thread's record is one of so many, which bounds each search */
#define IN_FLIGHT_S 30.0
#define OF_SETATTR ((uint64_t)1 << 63)

static struct asker {
    uint32_t thread; /* the thread id in the kernel's requests; 0: the record is free */
    bool is_setattr;
    uint64_t asked; /* the counter at its last request; 0: none yet */
    uint64_t node; /* of the reply to that request; 0: none is in flight */
    double sent_s;
} askers[ASKERS_MAX];
static uint64_t moment; /* incremented for each recorded request */

static struct asker *set_of(uint32_t thread)
{
    return &askers[thread % (ASKERS_MAX / WAYS) * WAYS];
}

static struct asker *find(uint32_t thread)
{
    for (struct asker *asker = set_of(thread); thread && asker < set_of(thread) + WAYS; asker++)
        if (asker->thread == thread)
            return asker;
    return NULL;
}

void asker_heard(const struct fuse_in_header *header)
{
    struct asker *asker = find(header->pid);

    if (asker) {
        asker->asked = ++moment;
        asker->node = 0;
    }
}

static struct asker *record_of(uint32_t thread)
{
    struct asker *oldest = find(thread);
    double now_s = lease_now_s();

    if (oldest || !thread)
        return oldest;
    for (struct asker *asker = set_of(thread); asker < set_of(thread) + WAYS; asker++)
        if ((!asker->node || now_s - asker->sent_s > IN_FLIGHT_S) && (!oldest || asker->sent_s < oldest->sent_s))
            oldest = asker;
    if (oldest)
        *oldest = (struct asker){.thread = thread, .sent_s = now_s};
    return oldest;
}

bool asker_gets(const struct fuse_in_header *header, uint64_t node)
{
    struct asker *asker = record_of(header->pid);

    if (asker)
        *asker = (struct asker){asker->thread, header->opcode == FUSE_SETATTR, asker->asked, node, lease_now_s()};
    return asker;
}

void askers_end(void)
{
    memset(askers, 0, sizeof askers);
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
    asker = find(thread);
    return PyBool_FromLong(asker && asker->asked > since);
}

static PyObject *entries_sent(PyObject *Py_UNUSED(self), PyObject *args)
{
    double within_s, now_s = lease_now_s();
    PyObject *found = PyArg_ParseTuple(args, "d", &within_s) ? PyBytes_FromStringAndSize(NULL, 0) : NULL;

    for (struct asker *asker = askers; found && asker < askers + ASKERS_MAX; asker++)
        if (asker->node && now_s - asker->sent_s < within_s) {
            struct {
                uint64_t thread;
                double age_s;
                uint64_t node;
            } one = {asker->thread | (asker->is_setattr ? OF_SETATTR : 0), now_s - asker->sent_s, asker->node};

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
