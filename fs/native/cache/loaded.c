#include "cache/loaded.h"

#include "cache/acls.h"
#include "cache/entries.h"
#include "core/session.h"

#define AHEAD_FILES_MAX 32
#define AHEAD_FILE_BYTES_MAX (1u << 20)

/* Replaces what was offered of the inode. Its opens stay counted. */
static void publish(struct session *session, struct inode_record *file, struct name_record *name,
                    struct extent *extents, const struct fetched *fetched)
{
    struct records *records = &session->records;
    struct extent *old_extents = file->extents;
    uint16_t acl = fetched->is_bare ? 0 : acl_index(records, fetched->acl, fetched->acl_bytes);
    struct blob *old_data;

    records->offered_extents -= file->extents_count;
    mutex_lock(&records->lock);
    old_data = inode_swap_data(records, file, NULL);
    if (!(file->parts & PART_OPENS))
        file->keep = fetched->keep;
    file->attr = fetched->attr;
    file->acl = acl;
    file->data_version = fetched->data_version;
    file->extents = extents;
    file->extents_count = (uint32_t)fetched->extents_count;
    file->loaded_as = name;
    file->parts = PART_LOADED | PART_OPENS | PART_ATTRIBUTES | PART_EXTENTS | (fetched->is_bare ? PART_XATTRS : 0);
    inode_set_watched(file, fetched->is_watched);
    name->node = file->node;
    name->in_cache = fetched->in_cache;
    name->is_marked = fetched->is_marked;
    mutex_unlock(&records->lock);
    records->loaded_bytes += loaded_record_bytes(file);
    if (old_data)
        sections_wait_for(&session->replying, file->node); /* so that this thread has the last reference */
    blob_put(old_data);
    free(old_extents);
}

/* NULL: another file is loaded under this name, or there is no memory. */
static struct inode_record *add_file(struct session *session, const struct fetched *fetched)
{
    struct records *records = &session->records;
    struct name_record *name = name_find(records, fetched->parent, fetched->name, fetched->length);
    struct inode_record *file = inode_find(records, fetched->attr.ino);
    struct extent *extents = NULL;

    if (name && name->is_loaded)
        return NULL;
    if (name)
        name_remove(records, name);
    name = name_add(records, fetched->parent, fetched->name, fetched->length, true);
    if (!name)
        return NULL;
    if (fetched->extents_count) {
        extents = malloc(fetched->extents_count * sizeof *extents);
        if (!extents)
            goto undo;
        memcpy(extents, fetched->extents, fetched->extents_count * sizeof *extents);
    }
    if (!file)
        file = inode_add(records, fetched->attr.ino);
    if (!file)
        goto undo;
    publish(session, file, name, extents, fetched);
    return file;

undo:
    free(extents);
    name_remove(records, name);
    return NULL;
}

void loaded_put(struct session *session, const struct fetched *fetched)
{
    struct records *records = &session->records;
    struct inode_record *file = inode_with(records, fetched->attr.ino, PART_LOADED);
    double now_s = lease_now_s();
    struct blob *data = NULL;

    if (!file)
        file = add_file(session, fetched);
    if (!file)
        return;
    if (!file->data && fetched->data_bytes && fetched->data_bytes == file->attr.size &&
        fetched->data_version == file->data_version)
        data = blob_copy(fetched->data, fetched->data_bytes);
    mutex_lock(&records->lock);
    if (data)
        inode_swap_data(records, file, data);
    file->loaded_as->is_valid = true;
    directory_use(records, file, now_s);
    mutex_unlock(&records->lock);
}

/* Adds the chunks of a small file that the kernel has not cached. */
static void add_ranges(const struct records *records, struct name_record *name, struct ranges *ranges)
{
    const struct inode_record *file = name->is_prefetched ? NULL : inode_with(records, name->node, PART_LOADED);

    assert_held(&records->lock);
    if (!file)
        return;
    if (!file->keep && file->attr.size <= AHEAD_FILE_BYTES_MAX)
        contents_ranges(&(struct contents){file->attr.size, file->extents, file->extents_count}, 0, file->attr.size,
                        ranges);
    name->is_prefetched = true;
}

/* A program that goes through a directory in the order of its listing, as tar(1) does, gets the next files fetched. */
void loaded_opened(struct session *session, struct request *request, const struct inode_record *file)
{
    struct directory *directory = directory_use(&session->records, file, request->now_s);
    struct name_record *name = file->loaded_as;
    const struct name_record *before = TAILQ_PREV(name, name_list, in_directory);

    if (!file->keep)
        session->counts.first_opens++;
    directory->streak = before && before->node == directory->last_opened ? directory->streak + 1 : 0;
    directory->last_opened = file->node;
    if (directory->streak > AHEAD_FILES_MAX / 2 && directory->streak % (AHEAD_FILES_MAX / 4))
        return; /* several at a time share a request */
    for (unsigned i = 0; i < 2 * directory->streak && i < AHEAD_FILES_MAX; i++) {
        name = TAILQ_NEXT(name, in_directory);
        if (!name || request->ahead.count > AHEAD_FILES_MAX)
            break;
        add_ranges(&session->records, name, &request->ahead);
    }
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *load(PyObject *module, PyObject *args)
{
    struct fetched file = {0};
    int keep, is_bare, in_cache;
    PyObject *inode, *extents, *mark, *acl;

    if (!PyArg_ParseTuple(args, "Ky#OKpppy#S", &file.parent, &file.name, &file.length, &inode, &file.data_version,
                          &keep, &is_bare, &in_cache, &file.data, &file.data_bytes, &extents) ||
        !attributes_parse(inode, &file.attr))
        return NULL;
    file.extents = (const struct extent *)PyBytes_AS_STRING(extents);
    file.extents_count = (size_t)PyBytes_GET_SIZE(extents) / sizeof(struct extent);
    if (file.length > NAME_BYTES_MAX || !extents_are_valid(file.extents, (size_t)PyBytes_GET_SIZE(extents)))
        return PyErr_Format(PyExc_ValueError, "a name, and extents in order");
    if (file.attr.uid == UNMAPPED_ID) {
        if (!(mark = PyObject_GetAttrString(inode, "is_marked")))
            return NULL;
        file.is_marked = mark != Py_False;
        Py_DECREF(mark);
    }
    if (!(mark = PyObject_GetAttrString(inode, "watched_ns")))
        return NULL;
    file.is_watched = PyObject_IsTrue(mark);
    Py_DECREF(mark);
    file.keep = keep;
    file.is_bare = is_bare;
    file.in_cache = in_cache;
    if (!(acl = PyObject_GetAttrString(inode, "acl")))
        return NULL;
    if ((file.acl = PyBytes_AsString(acl)) && file.extents_count <= CONTENT_EXTENTS_MAX) {
        file.acl_bytes = (size_t)PyBytes_GET_SIZE(acl);
        loaded_put(session_of(module), &file);
    }
    Py_DECREF(acl);
    return file.acl ? Py_NewRef(Py_None) : NULL;
}

/* Appends the number to a bytearray, since there may be a million. After a failure ``*nodes`` is NULL. */
static void append_node(PyObject **nodes, uint64_t node)
{
    Py_ssize_t size = PyByteArray_GET_SIZE(*nodes);

    if (PyByteArray_Resize(*nodes, size + (Py_ssize_t)sizeof node))
        Py_CLEAR(*nodes);
    else
        memcpy(PyByteArray_AS_STRING(*nodes) + size, &node, sizeof node);
}

static PyObject *unread_files(PyObject *module, PyObject *args)
{
    const struct records *records = &session_of(module)->records;
    long long before_s;
    PyObject *nodes;

    if (!PyArg_ParseTuple(args, "L", &before_s))
        return NULL;
    nodes = PyByteArray_FromStringAndSize(NULL, 0);
    for (const struct inode_record *file = NULL; nodes && (file = inode_next(records, file));)
        if (file->loaded_as && (int64_t)file->attr.atime < before_s)
            append_node(&nodes, file->node);
    return nodes;
}

/* Handlers reorder the list. If one moves this directory to its end, the walk just ends early. */
static const struct directory *used_after(struct records *records, const struct directory *directory)
{
    mutex_lock(&records->lock);
    directory = directory ? TAILQ_NEXT(directory, in_order) : TAILQ_FIRST(&records->order);
    mutex_unlock(&records->lock);
    return directory;
}

/* Appends all its loaded files, or those with bytes. Returns the memory that they take. */
static size_t append_files(PyObject **nodes, const struct records *records, const struct directory *directory, bool all)
{
    size_t bytes = directory->data_bytes;
    const struct name_record *name;

    if (!all && !bytes)
        return 0;
    TAILQ_FOREACH (name, &directory->loaded, in_directory) {
        const struct inode_record *file = inode_find(records, name->node);

        if (*nodes && (all || file->data)) {
            append_node(nodes, file->node);
            bytes += loaded_record_bytes(file);
        }
    }
    return bytes;
}

static PyObject *idle_files(PyObject *module, PyObject *args)
{
    struct records *records = &session_of(module)->records;
    const struct directory *directory = NULL;
    double idle_s, now_s = lease_now_s();
    unsigned long long bytes_max, freed = 0;
    PyObject *nodes;

    if (!PyArg_ParseTuple(args, "dK", &idle_s, &bytes_max))
        return NULL;
    nodes = PyByteArray_FromStringAndSize(NULL, 0);
    while ((directory = used_after(records, directory)) && now_s - directory->used_s >= idle_s)
        freed += append_files(&nodes, records, directory, records->loaded_bytes > bytes_max + freed);
    return nodes;
}

static PyObject *loaded_bytes(PyObject *module, PyObject *Py_UNUSED(args))
{
    return PyLong_FromSize_t(session_of(module)->records.loaded_bytes);
}

static PyObject *loaded_in(PyObject *module, PyObject *node)
{
    const struct directory *directory = directory_find(&session_of(module)->records, PyLong_AsUnsignedLongLong(node));

    return PyErr_Occurred() ? NULL : PyLong_FromSize_t(directory ? directory->loaded_count : 0);
}

static PyObject *loaded_name(PyObject *module, PyObject *args)
{
    const struct inode_record *file;
    unsigned long long node;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    file = inode_with(&session_of(module)->records, node, PART_LOADED);
    if (!file)
        Py_RETURN_NONE;
    return Py_BuildValue("Ky#I", (unsigned long long)file->loaded_as->parent, file->loaded_as->bytes,
                         (Py_ssize_t)file->loaded_as->length, file->attr.nlink);
}

static PyObject *prefetch_loaded(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct name_record *name;
    unsigned long long parent;
    struct ranges ranges;
    const char *bytes;
    Py_ssize_t length;

    if (!PyArg_ParseTuple(args, "Ky#", &parent, &bytes, &length))
        return NULL;
    name = name_find(&session->records, parent, bytes, (size_t)length);
    if (!name || !name->is_loaded)
        Py_RETURN_FALSE;
    ranges.count = ranges.room_bytes = 0;
    mutex_lock(&session->records.lock);
    add_ranges(&session->records, name, &ranges);
    mutex_unlock(&session->records.lock);
    ranges_prefetch(&ranges, session->reads.engine);
    Py_RETURN_TRUE;
}

static PyObject *opened_file(PyObject *module, PyObject *args)
{
    const struct inode_record *file;
    unsigned long long node;
    PyObject *version;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    file = inode_with(&session_of(module)->records, node, PART_LOADED);
    if (!file)
        Py_RETURN_NONE;
    version = file->keep ? PyLong_FromUnsignedLongLong(file->data_version) : Py_NewRef(Py_None);
    return Py_BuildValue("NLIIi", version, (long long)file->attr.atime, file->attr.atimensec, file->extents_count,
                         file->loaded_as->in_cache);
}

static PyObject *set_loaded_atime(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node, atime_ns;
    struct inode_record *file;

    if (!PyArg_ParseTuple(args, "KK", &node, &atime_ns))
        return NULL;
    file = inode_with(&session->records, node, PART_LOADED);
    if (!file)
        Py_RETURN_FALSE;
    mutex_lock(&session->records.lock);
    file->attr.atime = atime_ns / NS;
    file->attr.atimensec = atime_ns % NS;
    mutex_unlock(&session->records.lock);
    Py_RETURN_TRUE;
}

static PyObject *loaded_counts(PyObject *module, PyObject *Py_UNUSED(args))
{
    const struct session *session = session_of(module);

    return Py_BuildValue("KK", atomic_load(&session->counts.loaded_lookups), atomic_load(&session->counts.first_opens));
}

PyMethodDef loaded_methods[] = {
    {"load", load, METH_VARARGS, NULL},
    {"unread_files", unread_files, METH_VARARGS, NULL},
    {"idle_files", idle_files, METH_VARARGS, NULL},
    {"loaded_bytes", loaded_bytes, METH_NOARGS, NULL},
    {"loaded_in", loaded_in, METH_O, NULL},
    {"loaded_name", loaded_name, METH_VARARGS, NULL},
    {"prefetch_loaded", prefetch_loaded, METH_VARARGS, NULL},
    {"opened_file", opened_file, METH_VARARGS, NULL},
    {"set_loaded_atime", set_loaded_atime, METH_VARARGS, NULL},
    {"loaded_counts", loaded_counts, METH_NOARGS, NULL},
    {0},
};
