/*
 * What Python calls; native_channel.py describes it. The context of a channel's capsule is the function that destroys
 * its pair.
 */
#include <Python.h>
#include <fcntl.h>
#include <poll.h>

#include "transport/rdma/verbs_channel.h"

/* A converter for "O&", of an address. */
static int as_pair(PyObject *address, struct ibv_qp **pair)
{
    *pair = PyLong_AsVoidPtr(address);
    if (!*pair && !PyErr_Occurred())
        PyErr_SetString(PyExc_ValueError, "the queue pair is closed");
    return *pair != NULL;
}

static void drop(PyObject *capsule)
{
    struct verbs_channel *verbs = PyCapsule_GetPointer(capsule, CHANNEL_CAPSULE);
    PyObject *destroy = PyCapsule_GetContext(capsule), *result, *type, *value, *traceback;

    if (verbs->channel.socket_fd >= 0) {
        verbs_channel_end(verbs);
        PyErr_Fetch(&type, &value, &traceback);
        if (!(result = PyObject_CallNoArgs(destroy)))
            PyErr_WriteUnraisable(destroy);
        Py_XDECREF(result);
        PyErr_Restore(type, value, traceback);
    }
    Py_DECREF(destroy);
    free(verbs);
}

static PyObject *channel(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *destroy, *capsule;
    struct verbs_channel *verbs;
    struct handover state;
    struct ibv_qp *pair;
    const char *packed;
    unsigned number;
    Py_ssize_t size;

    if (!PyArg_ParseTuple(arguments, "O&Iy#O", as_pair, &pair, &number, &packed, &size, &destroy))
        return NULL;
    assert(size == sizeof state);
    assert(pair->qp_num == number);
    assert(pair->send_cq == pair->recv_cq);
    memcpy(&state, packed, sizeof state);
    if (!(verbs = malloc(sizeof *verbs)) || !(capsule = PyCapsule_New(verbs, CHANNEL_CAPSULE, drop))) {
        free(verbs);
        return PyErr_NoMemory();
    }
    verbs_channel_begin(verbs, pair, &state);
    PyCapsule_SetContext(capsule, Py_NewRef(destroy));
    return capsule;
}

static PyObject *is_adopted(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    const struct channel *channel = PyCapsule_GetPointer(capsule, CHANNEL_CAPSULE);

    return channel ? PyBool_FromLong(channel->socket_fd >= 0) : NULL;
}

static PyObject *next_event(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct ibv_async_event event;
    PyThreadState *unlocked;
    struct ibv_qp *pair;
    uint32_t number = 0;
    int timeout_ms, fd;

    if (!PyArg_ParseTuple(arguments, "O&i", as_pair, &pair, &timeout_ms))
        return NULL;
    fd = pair->context->async_fd;
    if (fcntl(fd, F_SETFL, O_NONBLOCK))
        return PyErr_SetFromErrno(PyExc_OSError);
    unlocked = PyEval_SaveThread();
    poll(&(struct pollfd){.fd = fd, .events = POLLIN}, 1, timeout_ms); /* the next call returns the outcome */
    PyEval_RestoreThread(unlocked);
    if (ibv_get_async_event(pair->context, &event))
        return errno == EAGAIN ? Py_NewRef(Py_None) : PyErr_SetFromErrno(PyExc_OSError);
    if (event.event_type == IBV_EVENT_QP_LAST_WQE_REACHED)
        number = event.element.qp->qp_num;
    ibv_ack_async_event(&event);
    return PyLong_FromUnsignedLong(number);
}

static PyMethodDef methods[] = {
    {"channel", channel, METH_VARARGS, NULL},
    {"is_adopted", is_adopted, METH_O, NULL},
    {"next_event", next_event, METH_VARARGS, NULL},
    {0},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_verbs_channel", .m_size = -1,
                                        .m_methods = methods};

PyMODINIT_FUNC PyInit__verbs_channel(void)
{
    return PyModule_Create(&definition);
}
