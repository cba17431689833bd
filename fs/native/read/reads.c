#include "read/reads.h"

#include <stdlib.h>
#include <string.h>

#include "cache/loaded.h"
#include "core/lease_clock.h"
#include "core/node_table.h"
#include "read/in_flight.h"
#include "read/read_log.h"

#define FILES_MAX 65536
#define READ_BYTES_MAX (1u << 20)

struct file {
    uint64_t node;
    struct contents contents;
};

static struct node_table files = {.entry_size = sizeof(struct file), .count_max = FILES_MAX};
static size_t extents_count, extents_max; /* of all files */
static PyObject *engine_object; /* owned; keeps ``engine`` alive */
static struct engine_api *engine; /* NULL: no READ is taken */

static enum coverage take(struct read_request *request, const struct contents *file)
{
    uint64_t offset = request->body.offset, size = request->body.size, end;
    struct range ranges[RANGES_MAX];
    enum coverage coverage;
    size_t count;

    if (offset >= file->size || !size || size > READ_BYTES_MAX || lease_left_s() <= 0)
        return ONLY_IN_PYTHON;
    end = file->size - offset < size ? file->size : offset + size;
    if ((coverage = contents_ranges(file, offset, end, ranges, &count)) != IN_CHUNKS)
        return coverage;
    request->body.padding = (uint32_t)(end - offset); /* if it is returned: expected_bytes() of fs/native/protocol.py */
    if (!in_flight_add(engine, request, ranges, count))
        return ONLY_IN_PYTHON;
    if (end < file->size)
        contents_read_ahead(engine, request->header.nodeid, file, offset, end);
    return IN_CHUNKS;
}

bool read_from_chunks(const struct fuse_in_header *header, const void *body, size_t size)
{
    struct read_request request = {.header = *header};
    struct loaded *loaded = loaded_find(header->nodeid);
    const struct file *file = loaded ? NULL : node_table_find(&files, header->nodeid);
    enum coverage coverage = NOT_OFFERED;

    if (!engine || size != sizeof request.body)
        return false;
    memcpy(&request.body, body, size);
    if (loaded)
        coverage = take(&request, &(struct contents){loaded->attr.size, loaded->extents, loaded->extents_count});
    else if (file)
        coverage = take(&request, &file->contents);
    read_log_note(&request, coverage != NOT_OFFERED);
    return coverage == IN_CHUNKS;
}

void reads_prefetch(const struct range *ranges, size_t count)
{
    if (engine && count)
        engine->prefetch(engine, ranges, count);
}

static void forget_file(uint64_t node)
{
    struct file *file = node_table_find(&files, node);

    if (file) {
        free(file->contents.extents);
        extents_count -= file->contents.count;
        node_table_take_out(&files, file);
    }
}

size_t read_returned(void *message)
{
    struct read_request request;
    struct file *file;
    size_t at;

    if (!in_flight_take_returned(&request))
        return 0;
    /* Merges and moves replace chunks without a recall. The gap makes Python offer the extents around it again. */
    file = node_table_find(&files, request.header.nodeid);
    if (file && (at = contents_search(&file->contents, request.body.offset)) < file->contents.count) {
        memmove(&file->contents.extents[at], &file->contents.extents[at + 1],
                (--file->contents.count - at) * sizeof(struct extent));
        extents_count--;
    }
    memcpy(message, &request, sizeof request);
    return sizeof request;
}

static void forget_files(void)
{
    for (struct file *file = NULL; (file = node_table_next(&files, file));)
        free(file->contents.extents);
    node_table_clear(&files);
    extents_count = 0;
}

void reads_end(void)
{
    in_flight_end();
    read_log_over(-1);
    forget_files();
    engine = NULL;
    Py_CLEAR(engine_object);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *begin_reads(PyObject *Py_UNUSED(self), PyObject *args)
{
    PyObject *object, *capsule;
    unsigned extents;
    int returned, seen;

    if (!PyArg_ParseTuple(args, "OIii", &object, &extents, &returned, &seen) ||
        !(capsule = PyObject_CallMethod(object, "capsule", NULL)))
        return NULL;
    reads_end();
    engine = PyCapsule_GetPointer(capsule, ENGINE_CAPSULE);
    Py_DECREF(capsule);
    if (!engine)
        return NULL;
    engine_object = Py_NewRef(object);
    extents_max = extents;
    read_log_over(seen);
    in_flight_begin(returned);
    Py_RETURN_NONE;
}

static PyObject *end_reads(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    reads_end();
    Py_RETURN_NONE;
}

/* The new extents replace those that they overlap. False: nothing has changed. */
static bool replace(struct contents *file, const struct extent *offered, size_t count)
{
    size_t first = contents_search(file, offered->offset), last = first, total;
    struct extent *extents;

    while (last < file->count && file->extents[last].offset < offered[count - 1].end)
        last++;
    total = file->count - (last - first) + count;
    if (extents_count - file->count + total > extents_max || !(extents = malloc(total * sizeof *extents)))
        return false;
    for (size_t i = 0; i < total; i++)
        extents[i] = i < first           ? file->extents[i]
                     : i < first + count ? offered[i - first]
                                         : file->extents[file->count - (total - i)];
    free(file->extents);
    extents_count += total - file->count;
    file->extents = extents;
    file->count = total;
    return true;
}

static PyObject *offer_pieces(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node, size;
    PyObject *packed;
    struct file *file;
    size_t bytes;

    if (!PyArg_ParseTuple(args, "KKS", &node, &size, &packed))
        return NULL;
    if (!(bytes = (size_t)PyBytes_GET_SIZE(packed)) || !extents_are_valid(PyBytes_AS_STRING(packed), bytes))
        return PyErr_Format(PyExc_ValueError, "extents: at least one, in order, without overlaps");
    file = node_table_put(&files, node);
    if (!file || !replace(&file->contents, (void *)PyBytes_AS_STRING(packed), bytes / sizeof(struct extent))) {
        if (file && !file->contents.count)
            node_table_take_out(&files, file);
        Py_RETURN_FALSE;
    }
    file->contents.size = size;
    Py_RETURN_TRUE;
}

static PyObject *withdraw_pieces(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    forget_file(node);
    Py_RETURN_NONE;
}

static PyObject *withdraw_all_pieces(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    forget_files();
    Py_RETURN_NONE;
}

static PyObject *is_reading(PyObject *Py_UNUSED(self), PyObject *args)
{
    unsigned long long node;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    return PyBool_FromLong(in_flight_has(node));
}

static PyObject *seen_reads(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return read_log_take();
}

static PyObject *read_counts(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    struct read_counts counts = in_flight_counts();

    return Py_BuildValue("KKK", (unsigned long long)counts.answered, (unsigned long long)counts.answered_bytes,
                         (unsigned long long)counts.returned);
}

PyMethodDef reads_methods[] = {
    {"begin_reads", begin_reads, METH_VARARGS, NULL},
    {"end_reads", end_reads, METH_NOARGS, NULL},
    {"offer_pieces", offer_pieces, METH_VARARGS, NULL},
    {"withdraw_pieces", withdraw_pieces, METH_VARARGS, NULL},
    {"withdraw_all_pieces", withdraw_all_pieces, METH_NOARGS, NULL},
    {"is_reading", is_reading, METH_VARARGS, NULL},
    {"seen_reads", seen_reads, METH_NOARGS, NULL},
    {"read_counts", read_counts, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};
