#include "cache/expiring.h"

#include "core/askers.h"
#include "core/session.h"

#define LONG_AGO (1u << 16) /* the age of an unused slot, at first */

static struct expiring_directory *directory_slot(const struct expiring *expiring, uint64_t node)
{
    return &expiring->tables->directories[hash_of_node(node) % EXPIRING_DIRECTORIES];
}

static uint32_t *name_slot(const struct expiring *expiring, uint64_t directory, const char *name, size_t length)
{
    return &expiring->tables->names[hash_of_name(directory, name, length) % EXPIRING_NAMES];
}

static bool grant(struct session *session, uint64_t directory, const char *name, size_t length)
{
    struct expiring *expiring = &session->expiring;

    assert_held(&session->records.lock);
    if (!expiring->tables || expiring->pauses || directory_slot(expiring, directory)->pauses)
        return false;
    *name_slot(expiring, directory, name, length) = expiring->now;
    directory_slot(expiring, directory)->granted = expiring->now;
    expiring->granted = expiring->now;
    return true;
}

void expiring_grant(struct session *session, struct request *request, size_t length)
{
    struct reply *reply = &request->reply;

    if (!reply->entry_node || !request->header.pid || !grant(session, request->header.nodeid, request->body, length))
        return;
    reply->named_in = request->header.nodeid;
    split_seconds(Py_MIN(session->expiring.timeout_s, request->left_s), &reply->entry.entry_valid,
                  &reply->entry.entry_valid_nsec);
}

void expiring_end(struct expiring *expiring)
{
    free(expiring->tables);
    *expiring = (struct expiring){0};
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *expire_names(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct expiring_tables *tables;
    double timeout_s;
    int is_inherited;

    if (!PyArg_ParseTuple(args, "dp", &timeout_s, &is_inherited))
        return NULL;
    if (!(timeout_s > 0 && timeout_s < 1e9) || session->expiring.tables) {
        PyErr_SetString(PyExc_ValueError, "a positive timeout in seconds, once for each session");
        return NULL;
    }
    tables = calloc(1, sizeof *tables);
    if (!tables)
        return PyErr_NoMemory();
    mutex_lock(&session->records.lock);
    session->expiring = (struct expiring){.timeout_s = timeout_s, .now = is_inherited ? 0 : LONG_AGO, .tables = tables};
    mutex_unlock(&session->records.lock);
    Py_RETURN_TRUE;
}

static PyObject *grant_names(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long directory;
    bool is_granted = true;
    PyObject *names;
    unsigned thread;

    if (!PyArg_ParseTuple(args, "IKO!", &thread, &directory, &PyList_Type, &names))
        return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(names); i++)
        if (!PyBytes_Check(PyList_GET_ITEM(names, i)))
            return PyErr_Format(PyExc_TypeError, "names are bytes");
    mutex_lock(&session->records.lock);
    for (Py_ssize_t i = 0; is_granted && i < PyList_GET_SIZE(names); i++) {
        PyObject *name = PyList_GET_ITEM(names, i);

        is_granted = grant(session, directory, PyBytes_AS_STRING(name), (size_t)PyBytes_GET_SIZE(name));
    }
    mutex_unlock(&session->records.lock);
    return PyBool_FromLong(is_granted && asker_gets_names(&session->askers, thread, directory));
}

static PyObject *age_names(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct session *session = session_of(module);

    mutex_lock(&session->records.lock);
    session->expiring.now++;
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

static PyObject *name_age(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    const struct expiring *expiring = &session->expiring;
    unsigned long long directory;
    uint32_t age = UINT32_MAX;
    Py_ssize_t length;
    const char *name;

    if (!PyArg_ParseTuple(args, "Kz#", &directory, &name, &length))
        return NULL;
    mutex_lock(&session->records.lock);
    if (expiring->tables) {
        age = expiring->now - (directory ? directory_slot(expiring, directory)->granted : expiring->granted);
        if (name)
            age = Py_MAX(age, expiring->now - *name_slot(expiring, directory, name, (size_t)length));
    }
    mutex_unlock(&session->records.lock);
    return PyLong_FromUnsignedLong(age);
}

static PyObject *pause_names(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct expiring *expiring = &session->expiring;
    unsigned long long directory;
    int is_paused;

    if (!PyArg_ParseTuple(args, "Kp", &directory, &is_paused))
        return NULL;
    mutex_lock(&session->records.lock);
    if (expiring->tables) {
        unsigned *pauses = directory ? &directory_slot(expiring, directory)->pauses : &expiring->pauses;

        *pauses = is_paused ? *pauses + 1 : *pauses - 1;
    }
    mutex_unlock(&session->records.lock);
    if (is_paused)
        sections_wait(&session->replying);
    Py_RETURN_NONE;
}

PyMethodDef expiring_methods[] = {
    {"expire_names", expire_names, METH_VARARGS, NULL}, {"grant_names", grant_names, METH_VARARGS, NULL},
    {"age_names", age_names, METH_NOARGS, NULL},        {"name_age", name_age, METH_VARARGS, NULL},
    {"pause_names", pause_names, METH_VARARGS, NULL},   {0},
};
