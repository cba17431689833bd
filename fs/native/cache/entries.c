#include "cache/entries.h"

#include <sys/stat.h>

#include "core/lease_clock.h"

/* The fields of an Inode (mds/messages/records.py) that the kernel receives. */
enum {
    INO,
    SIZE,
    USED,
    MODE,
    NLINK,
    UID,
    GID,
    RDEV,
    NUMBERS,
    ATIME = NUMBERS,
    MTIME,
    CTIME,
    FIELDS
};
static const char *const field_names[FIELDS] = {"ino", "size_bytes", "used_bytes", "mode",     "nlink",   "uid",
                                                "gid", "rdev",       "atime_ns",   "mtime_ns", "ctime_ns"};
static PyObject *fields[FIELDS]; /* interned; kept for ever */

static bool name_fields(void)
{
    for (int i = 0; i < FIELDS && !fields[FIELDS - 1]; i++)
        if (!fields[i] && !(fields[i] = PyUnicode_InternFromString(field_names[i])))
            return false;
    return true;
}

/* False: an exception is set. */
static bool number_of(PyObject *inode, int field, int64_t *number)
{
    PyObject *value = PyObject_GetAttr(inode, fields[field]);

    if (!value)
        return false;
    *number = PyLong_AsLongLong(value);
    Py_DECREF(value);
    return *number != -1 || !PyErr_Occurred();
}

/* Times range from 1901 to 2446 (base/limits.py), but signed 64-bit nanoseconds end in 2262. False: an exception is
 * set. */
static bool set_time(PyObject *inode, int field, uint64_t *seconds, uint32_t *nanoseconds)
{
    PyObject *value = PyObject_GetAttr(inode, fields[field]);
    int is_beyond;
    int64_t time_ns, rest;

    if (!value)
        return false;
    time_ns = PyLong_AsLongLongAndOverflow(value, &is_beyond);
    if (is_beyond) {
        uint64_t late_ns = PyLong_AsUnsignedLongLong(value); /* a time before 1677 raises an exception */

        *seconds = late_ns / NS;
        *nanoseconds = (uint32_t)(late_ns % NS);
    } else {
        rest = (time_ns % NS + NS) % NS;
        *seconds = (uint64_t)((time_ns - rest) / NS);
        *nanoseconds = (uint32_t)rest;
    }
    Py_DECREF(value);
    return !PyErr_Occurred();
}

bool attributes_parse(PyObject *inode, struct fuse_attr *attr)
{
    int64_t of[NUMBERS];

    if (!name_fields())
        return false;
    for (int i = 0; i < NUMBERS; i++)
        if (!number_of(inode, i, &of[i]))
            return false;
    attr->ino = (uint64_t)of[INO];
    attr->size = (uint64_t)of[SIZE];
    attr->blocks = ((uint64_t)of[USED] + SECTOR_BYTES - 1) / SECTOR_BYTES;
    attr->mode = (uint32_t)of[MODE];
    attr->nlink = (uint32_t)of[NLINK];
    attr->uid = (uint32_t)of[UID];
    attr->gid = (uint32_t)of[GID];
    attr->rdev = (uint32_t)of[RDEV];
    attr->blksize = BLOCK_SIZE_BYTES;
    return set_time(inode, ATIME, &attr->atime, &attr->atimensec) &&
           set_time(inode, MTIME, &attr->mtime, &attr->mtimensec) &&
           set_time(inode, CTIME, &attr->ctime, &attr->ctimensec);
}

bool entry_parse(PyObject *given, struct listed_entry *entry)
{
    Py_ssize_t length;
    PyObject *inode;
    unsigned long long cookie;
    int keeps_name, keeps_attributes;

    *entry = (struct listed_entry){0};
    if (!PyTuple_Check(given)) {
        PyErr_SetString(PyExc_TypeError, "an entry is a tuple");
        return false;
    }
    if (!PyArg_ParseTuple(given, "y#OKpp", &entry->name, &length, &inode, &cookie, &keeps_name, &keeps_attributes))
        return false;
    if (length > NAME_BYTES_MAX) {
        PyErr_SetString(PyExc_ValueError, "a name of more than 255 bytes");
        return false;
    }
    entry->length = (size_t)length;
    entry->cookie = cookie;
    entry->keeps_name = keeps_name;
    entry->keeps_attributes = keeps_attributes;
    return attributes_parse(inode, &entry->attr);
}

/* Write one entry at ``end``. Returns its size in bytes; 0: an exception is set. */
static size_t pack_entry(PyObject *given, double entry_s, double attr_s, char *end)
{
    struct fuse_direntplus entry = {0};
    struct listed_entry listed;
    size_t size;

    if (!entry_parse(given, &listed))
        return 0;
    entry.entry_out.attr = listed.attr;
    entry.entry_out.nodeid = listed.attr.ino;
    if (listed.keeps_name)
        split_seconds(entry_s, &entry.entry_out.entry_valid, &entry.entry_out.entry_valid_nsec);
    if (listed.keeps_attributes)
        split_seconds(attr_s, &entry.entry_out.attr_valid, &entry.entry_out.attr_valid_nsec);
    entry.dirent.ino = listed.attr.ino;
    entry.dirent.off = listed.cookie;
    entry.dirent.namelen = (uint32_t)listed.length;
    entry.dirent.type = (listed.attr.mode & S_IFMT) >> 12; /* DT_ of readdir(3) */
    size = FUSE_DIRENT_ALIGN(FUSE_NAME_OFFSET_DIRENTPLUS + listed.length);
    memcpy(end, &entry, FUSE_NAME_OFFSET_DIRENTPLUS);
    memcpy(end + FUSE_NAME_OFFSET_DIRENTPLUS, listed.name, listed.length);
    memset(end + FUSE_NAME_OFFSET_DIRENTPLUS + listed.length, 0, size - FUSE_NAME_OFFSET_DIRENTPLUS - listed.length);
    return size;
}

static PyObject *pack_entries(PyObject *Py_UNUSED(self), PyObject *args)
{
    PyObject *entries, *reply;
    double entry_s, attr_s;
    size_t size = 0;

    if (!PyArg_ParseTuple(args, "O!dd", &PyList_Type, &entries, &entry_s, &attr_s))
        return NULL;
    if (!(entry_s >= 0 && attr_s >= 0 && entry_s < 1e9 && attr_s < 1e9)) {
        PyErr_SetString(PyExc_ValueError, "how long in seconds, from 0 to 1e9");
        return NULL;
    }
    reply = PyBytes_FromStringAndSize(
        NULL, PyList_GET_SIZE(entries) * (Py_ssize_t)FUSE_DIRENT_ALIGN(FUSE_NAME_OFFSET_DIRENTPLUS + NAME_BYTES_MAX));
    /* Reading an entry's attributes runs Python code, which may change the list. */
    for (Py_ssize_t i = 0, count = PyList_GET_SIZE(entries); reply && i < count && i < PyList_GET_SIZE(entries); i++) {
        PyObject *given = Py_NewRef(PyList_GET_ITEM(entries, i));
        size_t taken = pack_entry(given, entry_s, attr_s, PyBytes_AS_STRING(reply) + size);

        Py_DECREF(given);
        if (!taken)
            Py_CLEAR(reply);
        size += taken;
    }
    if (reply)
        _PyBytes_Resize(&reply, (Py_ssize_t)size);
    return reply;
}

PyMethodDef entries_methods[] = {
    {"pack_entries", pack_entries, METH_VARARGS, NULL},
    {0},
};
