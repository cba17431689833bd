/*
 * What Python calls; native_channel.py describes it. The context of a channel's capsule is the function that destroys
 * its pair.
 */
#include <Python.h>
#include <fcntl.h>
#include <poll.h>

#include "transport/rdma/verbs_channel.h"

#define BUFFERS_MAX 256 /* of one move */

/* A converter for "O&", of an address. */
static int as_pair(PyObject *address, struct ibv_qp **pair)
{
    *pair = PyLong_AsVoidPtr(address);
    if (!*pair && !PyErr_Occurred())
        PyErr_SetString(PyExc_ValueError, "the queue pair is closed");
    return *pair != NULL;
}

/* NULL if the link has let the channel go, or a stream has adopted it. */
static struct verbs_channel *of_link(PyObject *capsule)
{
    struct channel *channel = channel_in(capsule);

    return channel && channel->socket_fd < 0 ? (struct verbs_channel *)channel : NULL;
}

static void drop(PyObject *capsule)
{
    struct verbs_channel *verbs = PyCapsule_GetPointer(capsule, CHANNEL_CAPSULE);
    PyObject *destroy = PyCapsule_GetContext(capsule), *result, *type, *value, *traceback;

    if (verbs->channel.socket_fd >= 0) {
        verbs_end(verbs);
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
    struct layout layout;
    struct ibv_qp *pair;
    const char *packed;
    unsigned number;
    Py_ssize_t size;
    int socket_fd;

    if (!PyArg_ParseTuple(arguments, "O&Iiy#O", as_pair, &pair, &number, &socket_fd, &packed, &size, &destroy))
        return NULL;
    assert(size == sizeof layout);
    assert(pair->qp_num == number);
    assert(pair->send_cq == pair->recv_cq);
    memcpy(&layout, packed, sizeof layout);
    if (!(verbs = malloc(sizeof *verbs)) || !(capsule = PyCapsule_New(verbs, CHANNEL_CAPSULE, drop))) {
        free(verbs);
        return PyErr_NoMemory();
    }
    PyCapsule_SetContext(capsule, Py_NewRef(destroy));
    if ((errno = verbs_begin(verbs, pair, socket_fd, &layout))) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_CLEAR(capsule);
    }
    return capsule;
}

static PyObject *descriptors(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    const struct verbs_channel *verbs = PyCapsule_GetPointer(capsule, CHANNEL_CAPSULE);

    return verbs ? Py_BuildValue("ii", verbs->waiters[SENDING].epoll_fd, verbs->waiters[RECEIVING].epoll_fd) : NULL;
}

static PyObject *expect(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct verbs_channel *verbs;
    int direction, was_woken;
    PyObject *capsule;

    if (!PyArg_ParseTuple(arguments, "Opp", &capsule, &direction, &was_woken))
        return NULL;
    if ((verbs = of_link(capsule)) && was_woken)
        verbs_wait(verbs, direction, 0, -1);
    return PyBool_FromLong(!verbs || verbs_expect(verbs, direction));
}

static PyObject *raise_failure(int error, const char *why)
{
    PyObject *arguments = Py_BuildValue("is", error, why ? why : strerror(error));

    if (arguments)
        PyErr_SetObject(PyExc_OSError, arguments);
    Py_XDECREF(arguments);
    return NULL;
}

static PyObject *move(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    Py_buffer views[BUFFERS_MAX];
    struct iovec all[BUFFERS_MAX];
    struct parts parts = {all, 0, 0};
    struct verbs_channel *verbs;
    PyObject *capsule, *buffers;
    int direction, count, error;
    size_t before;

    if (!PyArg_ParseTuple(arguments, "OpO!", &capsule, &direction, &PyTuple_Type, &buffers))
        return NULL;
    if (!(verbs = of_link(capsule)))
        return raise_failure(ECONNRESET, "the link is closed");
    for (count = 0; count < Py_MIN(PyTuple_GET_SIZE(buffers), BUFFERS_MAX); count++) {
        if (PyObject_GetBuffer(PyTuple_GET_ITEM(buffers, count), &views[count],
                               direction == RECEIVING ? PyBUF_WRITABLE : PyBUF_SIMPLE))
            break;
        all[parts.count++] = (struct iovec){views[count].buf, views[count].len};
        parts.bytes += views[count].len;
    }
    before = parts.bytes;
    if (!PyErr_Occurred() && (error = verbs_move(verbs, direction, &parts)))
        raise_failure(error, verbs->flow.why);
    while (count)
        PyBuffer_Release(&views[--count]);
    return PyErr_Occurred() ? NULL : PyLong_FromSize_t(before - parts.bytes);
}

static PyObject *flush(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *capsule;
    int is_end;

    if (!PyArg_ParseTuple(arguments, "Op", &capsule, &is_end))
        return NULL;
    if (of_link(capsule))
        verbs_flush(of_link(capsule), is_end);
    Py_RETURN_NONE;
}

static PyObject *end(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    if (of_link(capsule))
        verbs_end(of_link(capsule));
    Py_RETURN_NONE;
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
    {"descriptors", descriptors, METH_O, NULL},
    {"expect", expect, METH_VARARGS, NULL},
    {"move", move, METH_VARARGS, NULL},
    {"flush", flush, METH_VARARGS, NULL},
    {"end", end, METH_O, NULL},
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
