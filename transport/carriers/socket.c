#include "socket.h"

#include <structmember.h>

#include "poller.h"
#include "transport/wire/wire.h"

/* False: an exception is set. */
static bool enqueue(struct socket *socket, PyObject *bytes, bool is_answer)
{
    struct part *part = calloc(1, sizeof *part);

    if (!part)
        return PyErr_NoMemory();
    if (PyObject_GetBuffer(bytes, &part->buffer, PyBUF_SIMPLE)) {
        free(part);
        return false;
    }
    part->unsent = (struct window){part->buffer.buf, part->buffer.len};
    part->is_answer = is_answer;
    *(socket->head ? &socket->tail->next : &socket->head) = part;
    socket->tail = part;
    socket->queued_bytes += part->buffer.len;
    socket->answer_bytes += is_answer ? part->buffer.len : 0;
    return true;
}

static PyObject *send_frame(struct socket *socket, PyObject *arguments)
{
    int is_alone, is_answer;
    PyObject *frame;

    if (!PyArg_ParseTuple(arguments, "O!pp", &PyList_Type, &frame, &is_alone, &is_answer))
        return NULL;
    if (!socket->is_open)
        Py_RETURN_NONE;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(frame); i++) {
        if (!enqueue(socket, PyList_GET_ITEM(frame, i), is_answer)) {
            /* Nothing may follow a part of a frame. */
            socket->error = ENOBUFS;
            socket->news |= NEWS_OUTPUT;
            poller_update(socket);
            return NULL;
        }
    }
    if (is_alone && !socket->poller->is_in_round)
        poller_send(socket);
    poller_update(socket);
    Py_RETURN_NONE;
}

static PyObject *pause_input(struct socket *socket, PyObject *is_paused)
{
    socket->is_paused = is_paused == Py_True;
    if (socket->is_open)
        poller_update(socket);
    Py_RETURN_NONE;
}

static PyObject *close_socket(struct socket *socket, PyObject *Py_UNUSED(nothing))
{
    poller_remove(socket);
    Py_RETURN_NONE;
}

static PyObject *failure_of(const struct transfer *transfer)
{
    if (transfer->has_thread)
        Py_RETURN_NONE;
    return Py_BuildValue("z", transfer->error ? strerror(transfer->error) : transfer->tls_failure);
}

static PyObject *input_failure(struct socket *socket, void *Py_UNUSED(closure))
{
    return failure_of(&socket->in);
}

static PyObject *output_failure(struct socket *socket, void *Py_UNUSED(closure))
{
    return socket->error ? PyUnicode_FromString(strerror(socket->error)) : failure_of(&socket->out);
}

/* ``cipher`` has been received already. False: an exception is set. */
static bool use_tls(struct socket *socket, PyObject *capsule, const char *cipher, size_t size)
{
    if (!as_session(capsule, &socket->in.session))
        return false;
    socket->session = Py_NewRef(capsule);
    socket->out.session = socket->in.session;
    session_hold(socket->in.session);
    if (!(socket->in.memory = malloc(Py_MAX(size, CIPHER_BYTES))) || !(socket->out.memory = malloc(CIPHER_BYTES)))
        return PyErr_NoMemory();
    socket->in.cipher = (struct window){memcpy(socket->in.memory, cipher, size), size};
    socket->in.is_ready = true;
    return true;
}

static PyObject *socket_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords))
{
    PyObject *poller, *wire, *session;
    struct socket *socket;
    const char *cipher;
    Py_ssize_t size;
    int fd;

    if (!PyArg_ParseTuple(arguments, "iO!O!Oy#", &fd, &poller_type, &poller, &wire_type, &wire, &session, &cipher,
                          &size) ||
        !(socket = (struct socket *)type->tp_alloc(type, 0)))
        return NULL;
    socket->poller = (struct poller *)Py_NewRef(poller);
    socket->wire = Py_NewRef(wire);
    socket->in = (struct transfer){.direction = RECEIVING, .fd = fd};
    socket->out = (struct transfer){.direction = SENDING, .fd = fd, .is_ready = true};
    socket->is_paused = true;
    assert(!PyDict_Contains(socket->poller->sockets, PyTuple_GET_ITEM(arguments, 0)));
    socket->is_open = (session == Py_None || use_tls(socket, session, cipher, size)) &&
                      !PyDict_SetItem(socket->poller->sockets, PyTuple_GET_ITEM(arguments, 0), (PyObject *)socket);
    if (!socket->is_open)
        Py_CLEAR(socket);
    return (PyObject *)socket;
}

static void socket_free(struct socket *socket)
{
    assert(!socket->is_open); /* or its poller would have a reference */
    if (socket->session)
        session_release(socket->in.session);
    free(socket->in.memory);
    free(socket->out.memory);
    Py_XDECREF(socket->session);
    Py_DECREF(socket->wire);
    Py_DECREF(socket->poller);
    Py_TYPE(socket)->tp_free(socket);
}

static PyMethodDef methods[] = {
    {"send", (PyCFunction)send_frame, METH_VARARGS, NULL},
    {"pause", (PyCFunction)pause_input, METH_O, NULL},
    {"close", (PyCFunction)close_socket, METH_NOARGS, NULL},
    {0},
};

static PyGetSetDef properties[] = {
    {.name = "input_failure", .get = (getter)input_failure},
    {.name = "output_failure", .get = (getter)output_failure},
    {0},
};

static PyMemberDef members[] = {
    {"queued_bytes", T_PYSSIZET, offsetof(struct socket, queued_bytes), READONLY, NULL},
    {"answer_bytes", T_PYSSIZET, offsetof(struct socket, answer_bytes), READONLY, NULL},
    {"sent_bytes", T_ULONGLONG, offsetof(struct socket, sent_bytes), READONLY, NULL},
    {0},
};

PyTypeObject socket_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_payloads.Socket",
    .tp_basicsize = sizeof(struct socket),
    .tp_new = socket_new,
    .tp_dealloc = (destructor)socket_free,
    .tp_methods = methods,
    .tp_getset = properties,
    .tp_members = members,
};
