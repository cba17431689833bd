/*
 * What Python calls; native_channel.py describes it. The context of a channel's capsule is the function that destroys
 * its pair.
 */
#include <Python.h>
#include <fcntl.h>

#include "transport/rdma/verbs_channel.h"

/* Copies from an address that may be none: the kernel refuses that, where this code would crash. */
static bool peek(const void *address, void *copy, ssize_t size)
{
    bool is_copied;
    int ends[2];

    if (!address || pipe2(ends, O_CLOEXEC | O_NONBLOCK))
        return false;
    is_copied = write(ends[1], address, size) == size && read(ends[0], copy, size) == size;
    close(ends[0]);
    close(ends[1]);
    return is_copied;
}

/* pyverbs has no accessor for it, and the layout of its objects is private. That of the library's structures is public,
 * so each word of the object is tried: the right one leads to this number, and over three pointers to this descriptor.
 */
static struct ibv_qp *find_pair(PyObject *object, uint32_t number, int events_fd)
{
    for (size_t at = sizeof *object; at + sizeof(void *) <= (size_t)Py_TYPE(object)->tp_basicsize;
         at += sizeof(void *)) {
        struct ibv_comp_channel events;
        struct ibv_qp *address, pair;
        struct ibv_cq queue;

        memcpy(&address, (char *)object + at, sizeof address);
        if (peek(address, &pair, sizeof pair) && pair.qp_num == number && pair.qp_type == IBV_QPT_RC &&
            pair.send_cq == pair.recv_cq && peek(pair.recv_cq, &queue, sizeof queue) &&
            peek(queue.channel, &events, sizeof events) && events.fd == events_fd && events.context == pair.context)
            return address;
    }
    return NULL;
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
    PyObject *object, *destroy, *capsule;
    struct verbs_channel *verbs;
    struct handover state;
    struct ibv_qp *pair;
    const char *packed;
    unsigned number;
    Py_ssize_t size;
    int events_fd;

    if (!PyArg_ParseTuple(arguments, "OIiy#O", &object, &number, &events_fd, &packed, &size, &destroy))
        return NULL;
    if (size != sizeof state || !(pair = find_pair(object, number, events_fd)))
        Py_RETURN_NONE;
    if (!(verbs = malloc(sizeof *verbs)) || !(capsule = PyCapsule_New(verbs, CHANNEL_CAPSULE, drop))) {
        free(verbs);
        return PyErr_NoMemory();
    }
    verbs_channel_begin(verbs, pair, memcpy(&state, packed, sizeof state));
    PyCapsule_SetContext(capsule, Py_NewRef(destroy));
    return capsule;
}

static PyObject *is_adopted(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    const struct channel *channel = PyCapsule_GetPointer(capsule, CHANNEL_CAPSULE);

    return channel ? PyBool_FromLong(channel->socket_fd >= 0) : NULL;
}

static PyMethodDef methods[] = {
    {"channel", channel, METH_VARARGS, NULL}, {"is_adopted", is_adopted, METH_O, NULL}, {0}};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_verbs_channel", .m_size = -1,
                                        .m_methods = methods};

PyMODINIT_FUNC PyInit__verbs_channel(void)
{
    return PyModule_Create(&definition);
}
