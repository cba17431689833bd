#include "cache/loaded.h"

#include "cache/opens.h"
#include "core/lease_clock.h"
#include "core/node_table.h"
#include "core/reply.h"
#include "read/reads.h"

#define AHEAD_FILES_MAX 32
#define AHEAD_FILE_BYTES_MAX (1u << 20)
#define NS 1000000000

/* Inodes whose attributes the kernel may have cached from here, also unloaded ones: Python does not know them, and has
 * to invalidate them if the leases end early. The older set is dropped once all its replies have expired. */
static struct shown {
    struct node_table nodes;
    double until_s;
} older = {{.entry_size = sizeof(uint64_t), .count_max = SIZE_MAX}, 0},
  newer = {{.entry_size = sizeof(uint64_t), .count_max = SIZE_MAX}, 0};

static uint64_t lookups, first_opens;

/* How long the kernel may cache the file; 0 or less: it must not get it. */
static double show(const struct loaded *file)
{
    double left_s = file ? lease_left_s() : 0, now_s;

    if (left_s <= 0)
        return 0;
    if ((now_s = lease_now_s()) > older.until_s) {
        struct shown emptied = older;

        node_table_clear(&emptied.nodes);
        older = newer;
        newer = emptied;
    }
    if (newer.until_s < now_s + left_s + 1)
        newer.until_s = now_s + left_s + 1; /* the kernel counts from when the program runs again */
    return node_table_put(&newer.nodes, file->attr.ino) ? left_s : 0;
}

bool lookup_loaded(const struct fuse_in_header *header, const void *body, size_t size)
{
    const char *name = body, *end = memchr(body, 0, size);
    const struct loaded *file = end ? loaded_find_name(header->nodeid, name, (size_t)(end - name)) : NULL;
    struct fuse_entry_out answer = {0};
    double left_s = show(file);

    if (left_s <= 0 || (opens_are_refused() && !references_add(file)))
        return false;
    answer.nodeid = file->attr.ino;
    answer.attr = file->attr;
    set_entry_validity(header, &answer, left_s);
    lookups++;
    send_reply(header->unique, 0, &answer, sizeof answer);
    return true;
}

bool stat_loaded(const struct fuse_in_header *header, const void *Py_UNUSED(body), size_t Py_UNUSED(size))
{
    const struct loaded *file = loaded_find(header->nodeid);
    struct fuse_attr_out answer = {0};
    double left_s = show(file);

    if (left_s <= 0)
        return false;
    answer.attr = file->attr;
    set_attr_validity(&answer, left_s);
    send_reply(header->unique, 0, &answer, sizeof answer);
    return true;
}

bool read_loaded(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct loaded *file = loaded_find(header->nodeid);
    struct fuse_read_in asked;
    size_t start, count;

    if (!file || size < sizeof asked || lease_left_s() <= 0)
        return false;
    memcpy(&asked, body, sizeof asked);
    if (opens_are_refused() && !asked.offset)
        loaded_opened(file);
    if (!file->data && file->attr.size)
        return false;
    start = asked.offset < file->attr.size ? asked.offset : file->attr.size;
    count = file->attr.size - start < asked.size ? file->attr.size - start : asked.size;
    if (!send_reply(header->unique, 0, count ? file->data + start : NULL, count) && start + count == file->attr.size)
        loaded_drop_data(file);
    return true;
}

/* Adds the chunks of a small file that the kernel has not cached. Returns the new count. */
static size_t add_ranges(struct loaded *file, struct range *ranges, size_t count)
{
    size_t added = 0;

    if (!file->keep && !file->is_prefetched && file->attr.size <= AHEAD_FILE_BYTES_MAX)
        contents_ranges(&(struct contents){file->attr.size, file->extents, file->extents_count}, 0, file->attr.size,
                        ranges + count, &added);
    file->is_prefetched = true;
    return count + added;
}

/* A program that goes through a directory in the order of its listing, as tar(1) does, gets the next files fetched. */
void loaded_opened(struct loaded *file)
{
    struct loaded_directory *directory = loaded_use(file);
    const struct loaded *before = TAILQ_PREV(file, loaded_list, in_directory);
    struct range ranges[AHEAD_FILES_MAX + RANGES_MAX];
    size_t count = 0;

    first_opens += !file->keep;
    file->keep |= opens_are_refused();
    directory->streak = before && before->attr.ino == directory->last_opened ? directory->streak + 1 : 0;
    directory->last_opened = file->attr.ino;
    if (directory->streak > AHEAD_FILES_MAX / 2 && directory->streak % (AHEAD_FILES_MAX / 4))
        return; /* several at a time share a request */
    for (unsigned i = 0; i < 2 * directory->streak && i < AHEAD_FILES_MAX && count <= AHEAD_FILES_MAX; i++) {
        if (!(file = TAILQ_NEXT(file, in_directory)))
            break;
        count = add_ranges(file, ranges, count);
    }
    reads_prefetch(ranges, count);
}

void loaded_requests_end(void)
{
    node_table_clear(&older.nodes);
    node_table_clear(&newer.nodes);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *unload_all(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    PyObject *list = PyList_New(0);

    loaded_end();
    for (int i = 0; i < 2; i++) {
        for (uint64_t *node = NULL; list && (node = node_table_next(i ? &newer.nodes : &older.nodes, node));) {
            PyObject *number = PyLong_FromUnsignedLongLong(*node);

            if (!number || PyList_Append(list, number))
                Py_CLEAR(list);
            Py_XDECREF(number);
        }
    }
    if (list)
        loaded_requests_end();
    return list;
}

static PyObject *prefetch_loaded(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long parent;
    const char *name;
    Py_ssize_t length;
    struct range ranges[RANGES_MAX];
    struct loaded *file;

    if (!PyArg_ParseTuple(args, "Ky#", &parent, &name, &length))
        return NULL;
    if ((file = loaded_find_name(parent, name, (size_t)length)))
        reads_prefetch(ranges, add_ranges(file, ranges, 0));
    return PyBool_FromLong(file != NULL);
}

static PyObject *opened_file(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;
    const struct loaded *file;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    if (!(file = loaded_find(node)))
        Py_RETURN_NONE;
    return Py_BuildValue("NLIii", file->keep ? PyLong_FromUnsignedLongLong(file->data_version) : Py_NewRef(Py_None),
                         (long long)file->attr.atime, file->attr.atimensec, file->extents_count, file->in_cache);
}

static PyObject *set_loaded_atime(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node, atime_ns;
    struct loaded *file;

    if (!PyArg_ParseTuple(args, "KK", &node, &atime_ns))
        return NULL;
    if ((file = loaded_find(node))) {
        file->attr.atime = atime_ns / NS;
        file->attr.atimensec = atime_ns % NS;
    }
    Py_RETURN_NONE;
}

static PyObject *loaded_counts(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return Py_BuildValue("KK", (unsigned long long)lookups, (unsigned long long)first_opens);
}

PyMethodDef loaded_requests_methods[] = {
    {"unload_all", unload_all, METH_NOARGS, NULL},       {"prefetch_loaded", prefetch_loaded, METH_VARARGS, NULL},
    {"opened_file", opened_file, METH_VARARGS, NULL},    {"set_loaded_atime", set_loaded_atime, METH_VARARGS, NULL},
    {"loaded_counts", loaded_counts, METH_NOARGS, NULL}, {NULL, NULL, 0, NULL},
};
