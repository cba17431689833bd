/*
 * What Python calls; interface.py describes each function. Servers, connections and disks are capsules. The context of
 * a server's capsule is the set of its connections, and NULL once it has stopped; that of a connection's is its
 * channel.
 */
#include <Python.h>

#include "server.h"
#include "transport/native/tls_session.h"

struct served {
    struct server *server;
    PyObject *connections;
};

/* Converters for "O&". */
static int as_disk(PyObject *capsule, struct disk **disk)
{
    return (*disk = PyCapsule_GetPointer(capsule, "disk")) != NULL;
}

static int as_connection(PyObject *capsule, struct connection **connection)
{
    return (*connection = PyCapsule_GetPointer(capsule, "connection")) != NULL;
}

static int as_server(PyObject *capsule, struct served *served)
{
    if (!(served->server = PyCapsule_GetPointer(capsule, "server")))
        return false;
    if (!(served->connections = PyCapsule_GetContext(capsule)))
        PyErr_SetString(PyExc_ValueError, "the server has stopped");
    return served->connections != NULL;
}

static PyObject *from_timing(const struct timing *timing)
{
    return PyBytes_FromStringAndSize((const char *)timing, timing->total_ns ? sizeof *timing : 0);
}

/* --- disks --- */

static void forget_index(struct disk *disk)
{
    PyObject *read_rows = disk->read_rows;

    disk->read_rows = NULL;
    Py_XDECREF(read_rows);
}

static void drop_disk(PyObject *capsule)
{
    struct disk *disk = PyCapsule_GetPointer(capsule, "disk");

    forget_index(disk);
    disk_release(disk);
}

static PyObject *open_disk(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    const char *segments, *cluster_id;
    PyObject *read_rows;
    struct disk *disk;
    Py_ssize_t size;
    unsigned long long rows_bytes;

    if (!PyArg_ParseTuple(arguments, "Oyy#K", &read_rows, &segments, &cluster_id, &size, &rows_bytes))
        return NULL;
    if (size != CLUSTER_ID_BYTES)
        return PyErr_Format(PyExc_ValueError, "a cluster id of %zd bytes", size);
    Py_BEGIN_ALLOW_THREADS
    disk = disk_open(segments, cluster_id, rows_bytes);
    Py_END_ALLOW_THREADS
    if (!disk)
        return PyErr_SetFromErrno(PyExc_OSError);
    disk->read_rows = Py_NewRef(read_rows);
    return PyCapsule_New(disk, "disk", drop_disk);
}

static PyObject *drop_rows(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct disk *disk;
    const char *keys;
    Py_ssize_t size;
    uint64_t key;

    if (!PyArg_ParseTuple(arguments, "O&y#", as_disk, &disk, &keys, &size))
        return NULL;
    for (size_t at = 0; at + sizeof key <= (size_t)size; at += sizeof key) {
        memcpy(&key, keys + at, sizeof key);
        rows_drop(&disk->rows, key);
    }
    Py_RETURN_NONE;
}

static PyObject *close_disk(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct disk *disk;

    if (!as_disk(capsule, &disk))
        return NULL;
    forget_index(disk);
    Py_BEGIN_ALLOW_THREADS
    disk_close(disk);
    Py_END_ALLOW_THREADS
    Py_RETURN_NONE;
}

static PyObject *set_target(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    unsigned long long target;
    struct disk *disk;

    if (!PyArg_ParseTuple(arguments, "O&K", as_disk, &disk, &target))
        return NULL;
    disk->target = target;
    Py_RETURN_NONE;
}

static PyObject *longest_s(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct disk *disk;

    return as_disk(capsule, &disk) ? PyFloat_FromDouble((double)disk_longest_ns(disk) / 1e9) : NULL;
}

static PyObject *disk_report(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct disk_report report;
    struct disk *disk;

    if (!as_disk(capsule, &disk))
        return NULL;
    report = disk_take_report(disk);
    return Py_BuildValue("KNy#", report.gets, from_timing(&report.reads), report.suspects,
                         (Py_ssize_t)(report.suspect_count * sizeof *report.suspects));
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
    permits_free(connection->permits);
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

static PyObject *set_access(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    Py_ssize_t key_bytes, name_bytes, serials_bytes;
    const char *key, *name, *serials;
    struct connection *connection;
    int is_unlimited;

    if (!PyArg_ParseTuple(arguments, "O&py#s#y#", as_connection, &connection, &is_unlimited, &key, &key_bytes, &name,
                          &name_bytes, &serials, &serials_bytes))
        return NULL;
    mutex_lock(&connection->mutex);
    connection->is_unlimited = is_unlimited;
    permits_free(connection->permits);
    connection->permits = permits_new(key, key_bytes, name, name_bytes, serials, serials_bytes);
    mutex_unlock(&connection->mutex);
    Py_RETURN_NONE;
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

static PyObject *start(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(nothing))
{
    PyObject *connections, *capsule;
    struct server *server;
    int ended_fd;

    if (!(server = server_new(&ended_fd)))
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

static PyObject *set_disks(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct disk *disks[DISKS_MAX];
    struct served served;
    PyObject *list;

    if (!PyArg_ParseTuple(arguments, "O&O!", as_server, &served, &PyList_Type, &list))
        return NULL;
    if (PyList_GET_SIZE(list) > DISKS_MAX)
        return PyErr_Format(PyExc_ValueError, "more than %d disks", DISKS_MAX);
    for (Py_ssize_t at = 0; at < PyList_GET_SIZE(list); at++)
        if (!as_disk(PyList_GET_ITEM(list, at), &disks[at]))
            return NULL;
    server_set_disks(served.server, disks, PyList_GET_SIZE(list));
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
    item = Py_BuildValue("OiNNL(KKKK)(NN)", capsule, report.error, PyBool_FromLong(is_busy),
                         PyBool_FromLong(is_in_the_way), on_peer_ms, report.requests, report.expired, report.declined,
                         report.malformed, from_timing(&report.get), from_timing(&report.get_many));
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

#define METHOD(name, flags) {#name, name, flags, NULL}

static PyMethodDef methods[] = {
    METHOD(open_disk, METH_VARARGS),
    METHOD(close_disk, METH_O),
    METHOD(drop_rows, METH_VARARGS),
    METHOD(set_target, METH_VARARGS),
    METHOD(longest_s, METH_O),
    METHOD(disk_report, METH_O),
    METHOD(adopt, METH_VARARGS),
    METHOD(set_access, METH_VARARGS),
    METHOD(interrupt, METH_O),
    METHOD(start, METH_NOARGS),
    METHOD(stop, METH_O),
    METHOD(set_disks, METH_VARARGS),
    METHOD(serve, METH_VARARGS),
    METHOD(reports, METH_VARARGS),
    {0},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_chunk_reads", .m_size = -1,
                                        .m_methods = methods};

PyMODINIT_FUNC PyInit__chunk_reads(void)
{
    return PyModule_Create(&definition);
}
