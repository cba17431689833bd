/*
 * Servers and connections are capsules. The context of a server's capsule is the set of its connections, and NULL once
 * it has stopped; that of a connection's is its channel.
 */
#include "transport/rpc/read_module.h"

int as_connection(PyObject *capsule, struct connection **connection)
{
    return (*connection = PyCapsule_GetPointer(capsule, "connection")) != NULL;
}

int as_server(PyObject *capsule, struct served *served)
{
    if (!(served->server = PyCapsule_GetPointer(capsule, "server")))
        return false;
    if (!(served->connections = PyCapsule_GetContext(capsule)))
        PyErr_SetString(PyExc_ValueError, "the server has stopped");
    return served->connections != NULL;
}

PyObject *from_timing(const struct timing *timing)
{
    return PyBytes_FromStringAndSize((const char *)timing, timing->total_ns ? sizeof *timing : 0);
}

/* --- connections --- */

static void close_stream(struct connection *connection)
{
    if (connection->stream)
        stream_close(connection->stream);
    connection->stream = NULL;
}

static void drop_connection(PyObject *capsule)
{
    struct connection *connection = PyCapsule_GetPointer(capsule, "connection");

    close_stream(connection);
    Py_XDECREF((PyObject *)PyCapsule_GetContext(capsule));
    if (connection->access)
        connection->free_access(connection->access);
    mutex_destroy(&connection->mutex);
    free(connection);
}

static PyObject *adopt(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct connection *connection;
    struct tls_session *session;
    PyObject *capsule, *channel;
    int fd;

    if (!PyArg_ParseTuple(arguments, "iO&O", &fd, as_tls_session, &session, &channel))
        return NULL;
    if (!(connection = calloc(1, sizeof *connection)) ||
        !(capsule = PyCapsule_New(connection, "connection", drop_connection))) {
        free(connection);
        return PyErr_NoMemory();
    }
    mutex_init(&connection->mutex);
    if (!(connection->stream = stream_adopt(fd, session, true))) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_DECREF(capsule);
        return NULL;
    }
    stream_use_channel(connection->stream, channel_in(channel));
    PyCapsule_SetContext(capsule, Py_NewRef(channel));
    return capsule;
}

static PyObject *interrupt(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct connection *connection;

    if (!as_connection(capsule, &connection))
        return NULL;
    if (connection->stream)
        stream_interrupt(connection->stream);
    Py_RETURN_NONE;
}

/* --- servers --- */

PyObject *read_module_start(const struct read_service *service, void *context)
{
    PyObject *connections, *capsule;
    struct server *server;
    int ended_fd;

    if (!context || !(server = server_new(service, context, &ended_fd)))
        return PyErr_SetFromErrno(PyExc_OSError);
    if (!(connections = PySet_New(NULL)) || !(capsule = PyCapsule_New(server, "server", NULL))) {
        Py_XDECREF(connections);
        server_stop(server);
        return NULL;
    }
    PyCapsule_SetContext(capsule, connections);
    return Py_BuildValue("Ni", capsule, ended_fd);
}

static PyObject *stop(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct served served;
    bool is_freed;

    if (!as_server(capsule, &served))
        return NULL;
    PyCapsule_SetContext(capsule, NULL);
    Py_BEGIN_ALLOW_THREADS
    is_freed = server_stop(served.server);
    Py_END_ALLOW_THREADS
    if (is_freed)
        Py_DECREF(served.connections);
    Py_RETURN_NONE;
}

static PyObject *serve(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct connection *connection;
    struct served served;
    PyObject *capsule;

    if (!PyArg_ParseTuple(arguments, "O&O", as_server, &served, &capsule) || !as_connection(capsule, &connection) ||
        PySet_Add(served.connections, capsule))
        return NULL;
    server_add(served.server, connection);
    Py_RETURN_NONE;
}

/* Appends its report to the list, unless it is idle. False, with an exception. */
static bool report_on(const struct served *served, PyObject *capsule, int64_t slow_before_ms, PyObject *list)
{
    struct connection *connection = PyCapsule_GetPointer(capsule, "connection");
    int64_t since_ms = connection->on_peer_since_ms;
    long long on_peer_ms = since_ms ? stream_now_ms() - since_ms : 0;
    bool is_in_the_way = since_ms && Py_MAX(since_ms, stream_taken_ms(connection->stream)) < slow_before_ms;
    bool is_busy = connection->is_busy, is_appended;
    struct connection_report report;
    PyObject *item;

    mutex_lock(&connection->mutex);
    report = connection->report;
    connection->report = (struct connection_report){0};
    mutex_unlock(&connection->mutex);
    if (report.error) {
        close_stream(connection);
        PySet_Discard(served->connections, capsule);
    } else if (!is_busy && !report.requests && !report.declined && !report.malformed) {
        return true;
    }
    item = Py_BuildValue("OiNNL(KKKK)(NNNN)", capsule, report.error, PyBool_FromLong(is_busy),
                         PyBool_FromLong(is_in_the_way), on_peer_ms, report.requests, report.expired, report.declined,
                         report.malformed, from_timing(&report.timings[0]), from_timing(&report.timings[1]),
                         from_timing(&report.timings[2]), from_timing(&report.timings[3]));
    is_appended = item && !PyList_Append(list, item);
    Py_XDECREF(item);
    return is_appended;
}

static PyObject *reports(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *connections, *list;
    int64_t slow_before_ms;
    struct served served;
    int slow_ms;

    if (!PyArg_ParseTuple(arguments, "O&i", as_server, &served, &slow_ms) ||
        !(connections = PySequence_List(served.connections)))
        return NULL;
    slow_before_ms = server_is_exhausted(served.server) ? stream_now_ms() - slow_ms : 0;
    list = PyList_New(0);
    for (Py_ssize_t at = 0; list && at < PyList_GET_SIZE(connections); at++)
        if (!report_on(&served, PyList_GET_ITEM(connections, at), slow_before_ms, list))
            Py_CLEAR(list);
    Py_DECREF(connections);
    return list;
}

static PyMethodDef methods[] = {
    METHOD(adopt, METH_VARARGS), METHOD(interrupt, METH_O),     METHOD(stop, METH_O),
    METHOD(serve, METH_VARARGS), METHOD(reports, METH_VARARGS), {0},
};

PyObject *read_module_create(struct PyModuleDef *definition)
{
    PyObject *module = PyModule_Create(definition);

    if (module && PyModule_AddFunctions(module, methods))
        Py_CLEAR(module);
    return module;
}
