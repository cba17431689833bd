/*
 * What Python calls; interface.py describes each function. Disks are capsules.
 */
#include "transport/rpc/read_module.h"

#include "gets.h"
#include "permits.h"

/* A converter for "O&". */
static int as_disk(PyObject *capsule, struct disk **disk)
{
    return (*disk = PyCapsule_GetPointer(capsule, "disk")) != NULL;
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

static void free_permits(void *permits)
{
    permits_free(permits);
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
    connection->free_access = free_permits;
    connection->is_unlimited = is_unlimited;
    permits_free(connection->access);
    connection->access = permits_new(key, key_bytes, name, name_bytes, serials, serials_bytes);
    mutex_unlock(&connection->mutex);
    Py_RETURN_NONE;
}

/* --- servers --- */

static PyObject *start(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(nothing))
{
    return read_module_start(&get_service, disks_new());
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
    disks_set(server_context(served.server), disks, PyList_GET_SIZE(list));
    /* So disks that hang cannot take every thread. */
    server_allow_threads(served.server, PyList_GET_SIZE(list) * DISK_VISITS_MAX);
    Py_RETURN_NONE;
}

static PyMethodDef methods[] = {
    METHOD(open_disk, METH_VARARGS),  METHOD(close_disk, METH_O),
    METHOD(drop_rows, METH_VARARGS),  METHOD(set_target, METH_VARARGS),
    METHOD(longest_s, METH_O),        METHOD(disk_report, METH_O),
    METHOD(set_access, METH_VARARGS), METHOD(start, METH_NOARGS),
    METHOD(set_disks, METH_VARARGS),  {0},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_chunk_reads", .m_size = -1,
                                        .m_methods = methods};

PyMODINIT_FUNC PyInit__chunk_reads(void)
{
    return read_module_create(&definition);
}
