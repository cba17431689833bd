#include "create/bursts.h"

#include <sys/param.h>

#include "core/session.h"

static struct burst *burst_of(struct bursts *bursts, uint32_t thread)
{
    struct burst *burst = &bursts->slots[thread % BURST_SLOTS];

    if (burst->thread != thread)
        *burst = (struct burst){.thread = thread};
    return burst;
}

bool is_in_burst(struct bursts *bursts, uint32_t thread, double now_s)
{
    struct burst *burst = burst_of(bursts, thread);

    burst->level = MAX(0.0, burst->level - (now_s - burst->at_s) * bursts->falls_per_s);
    burst->at_s = now_s;
    return burst->level >= bursts->threshold;
}

/* With twice the threshold a burst outlasts a short pause, as when its program waits for room in the queue. */
void count_in_burst(struct bursts *bursts, uint32_t thread, double now_s)
{
    struct burst *burst = burst_of(bursts, thread);

    burst->level = MIN(burst->level + 1, 2 * bursts->threshold);
    burst->at_s = now_s;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *define_bursts(PyObject *module, PyObject *args)
{
    struct bursts *bursts = &session_of(module)->creates.bursts;

    if (!PyArg_ParseTuple(args, "dd", &bursts->threshold, &bursts->falls_per_s))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *ask_burst(PyObject *module, PyObject *args)
{
    unsigned int thread;

    if (!PyArg_ParseTuple(args, "I", &thread))
        return NULL;
    return PyBool_FromLong(is_in_burst(&session_of(module)->creates.bursts, thread, lease_now_s()));
}

static PyObject *count_burst(PyObject *module, PyObject *args)
{
    unsigned int thread;

    if (!PyArg_ParseTuple(args, "I", &thread))
        return NULL;
    count_in_burst(&session_of(module)->creates.bursts, thread, lease_now_s());
    Py_RETURN_NONE;
}

PyMethodDef bursts_methods[] = {
    {"define_bursts", define_bursts, METH_VARARGS, NULL},
    {"is_in_burst", ask_burst, METH_VARARGS, NULL},
    {"count_in_burst", count_burst, METH_VARARGS, NULL},
    {0},
};
