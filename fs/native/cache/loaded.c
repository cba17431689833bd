#include "cache/loaded.h"

#include "cache/entries.h"
#include "core/lease_clock.h"
#include "core/node_table.h"
#include "core/receivers.h"

#define OVERHEAD_BYTES 96 /* of a record: its slots in the tables, and the allocator's header */

struct slot {
    uint64_t node;
    void *record;
};

static struct {
    struct name_table names;
    struct node_table files, directories;
    TAILQ_HEAD(, loaded_directory) order; /* the least recently used first */
    size_t bytes;
} table = {
    .files = {.entry_size = sizeof(struct slot), .count_max = SIZE_MAX},
    .directories = {.entry_size = sizeof(struct slot), .count_max = SIZE_MAX},
    .order = TAILQ_HEAD_INITIALIZER(table.order),
};

static void *record_of(const struct node_table *nodes, uint64_t node)
{
    const struct slot *slot = node_table_find(nodes, node);

    return slot ? slot->record : NULL;
}

struct loaded *loaded_find(uint64_t node)
{
    return record_of(&table.files, node);
}

struct loaded *loaded_find_name(uint64_t parent, const char *bytes, size_t length)
{
    return (struct loaded *)name_table_find(&table.names, parent, bytes, length);
}

static struct loaded_directory *directory_of(const struct loaded *file)
{
    return record_of(&table.directories, file->key.parent);
}

struct loaded_directory *loaded_use(const struct loaded *file)
{
    struct loaded_directory *directory = directory_of(file);

    directory->used_s = lease_now_s();
    TAILQ_REMOVE(&table.order, directory, in_order);
    TAILQ_INSERT_TAIL(&table.order, directory, in_order);
    return directory;
}

static size_t record_bytes(size_t extents, size_t name_bytes)
{
    return sizeof(struct loaded) + extents * sizeof(struct extent) + name_bytes;
}

void loaded_drop_data(struct loaded *file)
{
    if (file->data) {
        table.bytes -= file->attr.size;
        directory_of(file)->data_bytes -= file->attr.size;
        free(file->data);
        file->data = NULL;
    }
}

static void drop_if_empty(struct loaded_directory *directory)
{
    if (TAILQ_EMPTY(&directory->files)) {
        node_table_take_out(&table.directories, node_table_find(&table.directories, directory->node));
        TAILQ_REMOVE(&table.order, directory, in_order);
        table.bytes -= sizeof *directory + OVERHEAD_BYTES;
        free(directory);
    }
}

/* Takes NULL, too. */
static void drop(struct loaded *file)
{
    struct loaded_directory *directory;

    if (!file)
        return;
    receivers_flush();
    directory = directory_of(file);
    loaded_drop_data(file);
    name_table_remove(&table.names, &file->key);
    node_table_take_out(&table.files, node_table_find(&table.files, file->attr.ino));
    TAILQ_REMOVE(&directory->files, file, in_directory);
    table.bytes -= record_bytes(file->extents_count, file->key.length) + OVERHEAD_BYTES;
    free(file);
    drop_if_empty(directory);
}

/* Drops the files that have inline bytes (if ``with_data``), and those that were last read before this time. That may
 * free the directory. */
static void drop_in(struct loaded_directory *directory, bool with_data, int64_t read_before_s)
{
    for (struct loaded *file = directory ? TAILQ_FIRST(&directory->files) : NULL, *next; file; file = next) {
        next = TAILQ_NEXT(file, in_directory);
        if ((with_data && file->data) || (int64_t)file->attr.atime < read_before_s)
            drop(file);
    }
}

void loaded_end(void)
{
    while (!TAILQ_EMPTY(&table.order))
        drop_in(TAILQ_FIRST(&table.order), true, INT64_MAX);
    name_table_clear(&table.names, NULL);
    node_table_clear(&table.files);
    node_table_clear(&table.directories);
}

static struct loaded_directory *add_directory(uint64_t node)
{
    struct loaded_directory *directory = record_of(&table.directories, node);
    struct slot *slot;

    if (directory || !(directory = calloc(1, sizeof *directory)))
        return directory;
    if (!(slot = node_table_put(&table.directories, node))) {
        free(directory);
        return NULL;
    }
    directory->node = node;
    TAILQ_INIT(&directory->files);
    TAILQ_INSERT_TAIL(&table.order, directory, in_order);
    table.bytes += sizeof *directory + OVERHEAD_BYTES;
    return slot->record = directory;
}

/* Neither its name nor its inode may be there. NULL: there is no memory. */
static struct loaded *add(const struct loaded *fields, const void *extents)
{
    size_t bytes = record_bytes(fields->extents_count, fields->key.length);
    struct loaded_directory *directory = add_directory(fields->key.parent);
    struct loaded *file = directory ? malloc(bytes) : NULL;
    struct slot *slot = file ? node_table_put(&table.files, fields->attr.ino) : NULL;

    if (slot) {
        *file = *fields;
        memcpy(file->extents, extents, file->extents_count * sizeof *file->extents);
        file->key.bytes = memcpy(file->extents + file->extents_count, fields->key.bytes, fields->key.length);
        if (name_table_add(&table.names, &file->key)) {
            TAILQ_INSERT_TAIL(&directory->files, file, in_directory);
            table.bytes += bytes + OVERHEAD_BYTES;
            return slot->record = file;
        }
        node_table_take_out(&table.files, slot);
    }
    free(file);
    if (directory)
        drop_if_empty(directory);
    return NULL;
}

void loaded_put(const struct loaded *fields, const void *extents, const char *data, size_t size)
{
    struct loaded *file = loaded_find(fields->attr.ino);
    struct loaded_directory *directory;

    if (!file &&
        (loaded_find_name(fields->key.parent, fields->key.bytes, fields->key.length) || !(file = add(fields, extents))))
        return;
    directory = loaded_use(file);
    if (size && size == file->attr.size && fields->data_version == file->data_version && !file->data &&
        (file->data = malloc(size))) {
        memcpy(file->data, data, size);
        table.bytes += size;
        directory->data_bytes += size;
    }
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *load(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long parent, data_version;
    int keep, is_bare, in_cache;
    const char *name, *data;
    Py_ssize_t length, size;
    PyObject *inode, *extents;
    struct loaded fields = {0};
    size_t count;

    if (!PyArg_ParseTuple(args, "Ky#OKpppy#S", &parent, &name, &length, &inode, &data_version, &keep, &is_bare,
                          &in_cache, &data, &size, &extents) ||
        !attributes_parse(inode, &fields.attr))
        return NULL;
    count = (size_t)PyBytes_GET_SIZE(extents) / sizeof(struct extent);
    if (length > NAME_BYTES_MAX || !extents_are_valid(PyBytes_AS_STRING(extents), (size_t)PyBytes_GET_SIZE(extents)))
        return PyErr_Format(PyExc_ValueError, "a name, and extents in order");
    fields.key = (struct named){parent, (size_t)length, name};
    fields.data_version = data_version;
    fields.extents_count = (uint8_t)count;
    fields.keep = keep;
    fields.is_bare = is_bare;
    fields.in_cache = in_cache;
    if (count <= UINT8_MAX)
        loaded_put(&fields, PyBytes_AS_STRING(extents), data, (size_t)size);
    Py_RETURN_NONE;
}

static PyObject *unload(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    drop(loaded_find(node));
    Py_RETURN_NONE;
}

static PyObject *unload_name(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long parent;
    const char *name;
    Py_ssize_t length;

    if (!PyArg_ParseTuple(args, "Kz#", &parent, &name, &length))
        return NULL;
    if (name)
        drop(loaded_find_name(parent, name, (size_t)length));
    else
        drop_in(record_of(&table.directories, parent), true, INT64_MAX);
    Py_RETURN_NONE;
}

static PyObject *unload_unread(PyObject *Py_UNUSED(self), PyObject *args)
{
    long long before_s;

    if (!PyArg_ParseTuple(args, "L", &before_s))
        return NULL;
    for (struct loaded_directory *directory = TAILQ_FIRST(&table.order), *next; directory; directory = next) {
        next = TAILQ_NEXT(directory, in_order);
        drop_in(directory, false, before_s);
    }
    Py_RETURN_NONE;
}

static PyObject *unload_idle(PyObject *Py_UNUSED(self), PyObject *args)
{
    double idle_s, now_s = lease_now_s();
    unsigned long long bytes_max;
    struct loaded_directory *directory, *next;

    if (!PyArg_ParseTuple(args, "dK", &idle_s, &bytes_max))
        return NULL;
    for (directory = TAILQ_FIRST(&table.order); directory && now_s - directory->used_s >= idle_s; directory = next) {
        next = TAILQ_NEXT(directory, in_order);
        if (table.bytes > bytes_max || directory->data_bytes)
            drop_in(directory, true, table.bytes > bytes_max ? INT64_MAX : INT64_MIN);
    }
    return PyLong_FromSize_t(table.bytes);
}

static PyObject *loaded_name(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    const struct loaded *file;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    if (!(file = loaded_find(node)))
        Py_RETURN_NONE;
    return Py_BuildValue("Ky#I", (unsigned long long)file->key.parent, file->key.bytes, (Py_ssize_t)file->key.length,
                         file->attr.nlink);
}

PyMethodDef loaded_methods[] = {
    {"loaded_name", loaded_name, METH_VARARGS, NULL},
    {"load", load, METH_VARARGS, NULL},
    {"unload", unload, METH_VARARGS, NULL},
    {"unload_name", unload_name, METH_VARARGS, NULL},
    {"unload_unread", unload_unread, METH_VARARGS, NULL},
    {"unload_idle", unload_idle, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
