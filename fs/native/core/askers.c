#include <Python.h>

#include "core/askers.h"

#include "core/lists.h"
#include "core/session.h"

#define WAYS 8 /* a thread's record is one of so many */
#define IN_FLIGHT_S 30.0 /* the record of an older reply may be evicted */
#define OF_SETATTR ((uint64_t)1 << 63)

void askers_init(struct askers *askers)
{
    for (size_t i = 0; i < ASKER_STRIPES; i++)
        mutex_init(&askers->stripes[i].lock);
}

static struct asker_stripe *lock_stripe(struct askers *askers, uint32_t thread)
{
    struct asker_stripe *stripe = &askers->stripes[thread % ASKER_STRIPES];

    mutex_lock(&stripe->lock);
    return stripe;
}

static struct asker *ways_of(struct asker_stripe *stripe, uint32_t thread)
{
    assert_held(&stripe->lock);
    return &stripe->all[thread / ASKER_STRIPES * WAYS % ASKERS_IN_STRIPE];
}

static struct asker *find(struct asker_stripe *stripe, uint32_t thread)
{
    struct asker *ways = ways_of(stripe, thread);

    for (size_t i = 0; thread && i < WAYS; i++)
        if (ways[i].thread == thread)
            return &ways[i];
    return NULL;
}

/* NULL: the thread is in another PID namespace, or all its ways have replies in flight. */
static struct asker *find_or_add(struct asker_stripe *stripe, uint32_t thread, double now_s)
{
    struct asker *ways = ways_of(stripe, thread), *chosen = find(stripe, thread);

    if (chosen || !thread)
        return chosen;
    for (size_t i = 0; i < WAYS; i++) {
        bool is_in_flight = (ways[i].node || ways[i].named_in) && now_s - ways[i].sent_s <= IN_FLIGHT_S;

        if (!is_in_flight && (!chosen || ways[i].sent_s < chosen->sent_s))
            chosen = &ways[i];
    }
    if (chosen)
        *chosen = (struct asker){.thread = thread, .sent_s = now_s};
    return chosen;
}

void asker_heard(struct askers *askers, uint32_t thread)
{
    if (!thread)
        return;

    struct asker_stripe *stripe = lock_stripe(askers, thread);
    struct asker *asker = find(stripe, thread);

    if (asker) {
        asker->asked = ++askers->moment;
        asker->node = 0;
        asker->named_in = 0;
    }
    mutex_unlock(&stripe->lock);
}

bool asker_gets(struct askers *askers, const struct request *request, uint64_t node)
{
    struct asker_stripe *stripe = lock_stripe(askers, request->header.pid);
    struct asker *asker = find_or_add(stripe, request->header.pid, request->now_s);

    if (asker) {
        asker->is_setattr = request->header.opcode == FUSE_SETATTR;
        asker->node = node;
        asker->named_in = request->reply.named_in;
        asker->sent_s = request->now_s;
        stripe->sent_s = Py_MAX(stripe->sent_s, request->now_s);
    }
    mutex_unlock(&stripe->lock);
    return asker != NULL;
}

bool asker_gets_names(struct askers *askers, uint32_t thread, uint64_t directory)
{
    double now_s = lease_now_s();
    struct asker_stripe *stripe = lock_stripe(askers, thread);
    struct asker *asker = find_or_add(stripe, thread, now_s);

    if (asker) {
        asker->named_in = directory;
        asker->sent_s = now_s;
    }
    mutex_unlock(&stripe->lock);
    return asker != NULL;
}

void askers_end(struct askers *askers)
{
    for (size_t i = 0; i < ASKER_STRIPES; i++)
        memset(askers->stripes[i].all, 0, sizeof askers->stripes[i].all);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *listen_to(PyObject *module, PyObject *args)
{
    double now_s = lease_now_s();
    struct asker_stripe *stripe;
    unsigned thread;

    if (!PyArg_ParseTuple(args, "I", &thread))
        return NULL;
    stripe = lock_stripe(&session_of(module)->askers, thread);
    find_or_add(stripe, thread, now_s);
    mutex_unlock(&stripe->lock);
    return PyLong_FromUnsignedLongLong(session_of(module)->askers.moment);
}

static PyObject *has_asked(PyObject *module, PyObject *args)
{
    struct asker_stripe *stripe;
    const struct asker *asker;
    unsigned long long since, asked;
    unsigned thread;

    if (!PyArg_ParseTuple(args, "IK", &thread, &since))
        return NULL;
    stripe = lock_stripe(&session_of(module)->askers, thread);
    asker = find(stripe, thread);
    asked = asker ? asker->asked : 0;
    mutex_unlock(&stripe->lock);
    return PyBool_FromLong(asked > since);
}

static PyObject *entries_sent(PyObject *module, PyObject *args)
{
    struct sent {
        uint64_t thread;
        double age_s;
        uint64_t node;
    } sent[ASKERS_IN_STRIPE];
    double within_s, now_s = lease_now_s();
    PyObject *found;

    if (!PyArg_ParseTuple(args, "d", &within_s))
        return NULL;
    found = PyBytes_FromStringAndSize(NULL, 0);
    for (uint32_t number = 0; found && number < ASKER_STRIPES; number++) {
        struct asker_stripe *stripe = lock_stripe(&session_of(module)->askers, number);
        bool has_recent = now_s - stripe->sent_s < within_s;
        size_t count = 0;

        for (size_t i = 0; has_recent && i < ASKERS_IN_STRIPE; i++) {
            const struct asker *asker = &stripe->all[i];
            double age_s = now_s - asker->sent_s;

            if (asker->node && age_s < within_s)
                sent[count++] = (struct sent){asker->thread | (asker->is_setattr ? OF_SETATTR : 0), age_s, asker->node};
        }
        mutex_unlock(&stripe->lock);
        if (count)
            PyBytes_ConcatAndDel(&found, PyBytes_FromStringAndSize((char *)sent, (Py_ssize_t)(count * sizeof *sent)));
    }
    return found;
}

static PyObject *threads_with_names(PyObject *module, PyObject *args)
{
    uint32_t threads[ASKERS_IN_STRIPE];
    double now_s = lease_now_s();
    unsigned long long directory;
    PyObject *found;

    if (!PyArg_ParseTuple(args, "K", &directory))
        return NULL;
    found = PyList_New(0);
    for (uint32_t number = 0; found && number < ASKER_STRIPES; number++) {
        struct asker_stripe *stripe = lock_stripe(&session_of(module)->askers, number);
        size_t count = 0;

        for (size_t i = 0; i < ASKERS_IN_STRIPE; i++) {
            const struct asker *asker = &stripe->all[i];

            if (asker->named_in && (!directory || asker->named_in == directory) && now_s - asker->sent_s <= IN_FLIGHT_S)
                threads[count++] = asker->thread;
        }
        mutex_unlock(&stripe->lock);
        for (size_t i = 0; i < count; i++)
            list_append(&found, PyLong_FromUnsignedLong(threads[i]));
    }
    return found;
}

PyMethodDef askers_methods[] = {
    {"threads_with_names", threads_with_names, METH_VARARGS, NULL},
    {"entries_sent", entries_sent, METH_VARARGS, NULL},
    {"listen_to", listen_to, METH_VARARGS, NULL},
    {"has_asked", has_asked, METH_VARARGS, NULL},
    {0},
};
