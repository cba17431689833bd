#include <Python.h>

#include "read/reads.h"

#include "core/session.h"
#include "read/in_flight.h"

static struct contents contents_of(const struct inode_record *file)
{
    if (!file)
        return (struct contents){0};
    return (struct contents){file->loaded_as ? file->attr.size : file->size, file->extents, file->extents_count};
}

static void read_ahead(struct reads *reads, struct request *request, const struct contents *file, uint64_t offset,
                       uint64_t end)
{
    const struct engine_api *engine = request->engine;
    struct reading read = contents_reading(file, engine, request->header.nodeid, offset, end);
    struct gap gap;

    if (!contents_read_ahead(file, engine, &reads->streams, &read, &request->ahead) || !file->count)
        return;
    gap = gaps_advise(&reads->gaps, &reads->streams, &read, engine->cache_bytes + engine->extra_bytes_max);
    contents_ranges(file, gap.offset, gap.end, &request->ahead);
    request->ahead.room_bytes = gap.room_bytes;
}

static enum coverage choose_ranges(struct reads *reads, struct request *request, const struct contents *file,
                                   const struct fuse_read_in *asked)
{
    enum coverage coverage;
    uint64_t end;

    if (asked->offset >= file->size || !asked->size || asked->size > FUSE_IO_BYTES_MAX)
        return ONLY_IN_PYTHON;
    end = asked->offset + Py_MIN(asked->size, file->size - asked->offset);
    coverage = contents_ranges(file, asked->offset, end, &request->wanted);
    if (coverage != IN_CHUNKS)
        request->wanted.count = 0;
    else if (asked->offset || end < file->size)
        read_ahead(reads, request, file, asked->offset, end);
    return coverage;
}

bool read_from_chunks(struct session *session, struct request *request, const struct fuse_read_in *asked)
{
    const struct inode_record *file = inode_with(&session->records, request->header.nodeid, PART_EXTENTS);
    struct contents contents = contents_of(file);
    enum coverage coverage;

    assert_held(&session->records.lock);
    if (!request->engine || request->size != sizeof *asked)
        return false;
    coverage = file ? choose_ranges(&session->reads, request, &contents, asked) : NOT_OFFERED;
    if (coverage == NOT_OFFERED) { /* Python reads ahead of it, but its stream goes on here */
        read_ahead(&session->reads, request, &(struct contents){0}, asked->offset, asked->offset + asked->size);
        read_log_note(&session->reads.log, request, asked);
    }
    return coverage == IN_CHUNKS;
}

/* Publishes a copy of the file's extents, with ``added`` in place of those from ``first`` to before ``last``. False:
 * there is no room, and nothing has changed. */
static bool replace_extents(struct session *session, uint64_t node, size_t first, size_t last,
                            const struct contents *added)
{
    struct records *records = &session->records;
    struct contents old = contents_of(inode_find(records, node));
    size_t count = old.count - (last - first) + added->count;
    struct inode_record *file;
    struct extent *extents;

    assert(first <= last && last <= old.count);
    if (records->offered_extents - old.count + count > session->reads.extents_max)
        return false;
    extents = malloc(Py_MAX(count, 1) * sizeof *extents);
    file = extents ? inode_for_offer(records, node) : NULL;
    if (!file) {
        free(extents);
        return false;
    }
    if (old.count) {
        memcpy(extents, old.extents, first * sizeof *extents);
        memcpy(extents + first + added->count, old.extents + last, (old.count - last) * sizeof *extents);
    }
    if (added->count)
        memcpy(extents + first, added->extents, added->count * sizeof *extents);
    mutex_lock(&records->lock);
    file->extents = extents;
    file->extents_count = (uint32_t)count;
    file->size = added->size;
    file->parts |= PART_EXTENTS;
    mutex_unlock(&records->lock);
    records->offered_extents += count - old.count;
    free(old.extents);
    return true;
}

size_t read_returned(struct session *session, void *message)
{
    struct read_request request;
    struct contents file;
    size_t at;

    if (!in_flight_take_returned(&session->reads.in_flight, &request))
        return 0;
    /* Merges and moves replace chunks without a recall. The gap makes Python offer the extents around it again. */
    file = contents_of(inode_find(&session->records, request.header.nodeid));
    at = contents_search(&file, request.body.offset);
    if (at < file.count)
        replace_extents(session, request.header.nodeid, at, at + 1, &(struct contents){.size = file.size});
    memcpy(message, &request, sizeof request);
    return sizeof request;
}

void reads_end(struct session *session)
{
    mutex_lock(&session->records.lock);
    session->reads.engine = NULL;
    mutex_unlock(&session->records.lock);
    sections_wait(&session->replying);
    in_flight_end(&session->reads.in_flight);
    Py_CLEAR(session->reads.engine_object);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *begin_reads(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    struct reads *reads = &session->reads;
    struct engine_api *engine;
    PyObject *object, *capsule;
    unsigned extents;
    int returned, seen;

    if (!PyArg_ParseTuple(args, "OIii", &object, &extents, &returned, &seen))
        return NULL;
    capsule = PyObject_CallMethod(object, "capsule", NULL);
    engine = capsule ? PyCapsule_GetPointer(capsule, ENGINE_CAPSULE) : NULL;
    Py_XDECREF(capsule);
    if (!engine)
        return NULL;
    reads_end(session);
    reads->engine_object = Py_NewRef(object);
    reads->extents_max = extents;
    reads->log = (struct read_log){.wake = seen};
    reads->in_flight.wake = returned;
    mutex_lock(&session->records.lock);
    reads->engine = engine;
    mutex_unlock(&session->records.lock);
    Py_RETURN_NONE;
}

static PyObject *end_reads(PyObject *module, PyObject *Py_UNUSED(args))
{
    reads_end(session_of(module));
    Py_RETURN_NONE;
}

/* The new extents replace those that they overlap. */
static PyObject *offer_pieces(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node, size;
    struct contents old, added;
    size_t bytes, first, last;
    PyObject *packed;

    if (!PyArg_ParseTuple(args, "KKS", &node, &size, &packed))
        return NULL;
    bytes = (size_t)PyBytes_GET_SIZE(packed);
    added = (struct contents){size, (struct extent *)PyBytes_AS_STRING(packed), bytes / sizeof(struct extent)};
    if (!added.count || !extents_are_valid(added.extents, bytes))
        return PyErr_Format(PyExc_ValueError, "extents: at least one, in order, without overlaps");
    if (inode_with(&session->records, node, PART_LOADED))
        Py_RETURN_TRUE;
    old = contents_of(inode_find(&session->records, node));
    first = contents_search(&old, added.extents->offset);
    last = first;
    while (last < old.count && old.extents[last].offset < added.extents[added.count - 1].end)
        last++;
    return PyBool_FromLong(replace_extents(session, node, first, last, &added));
}

static PyObject *expect_mappings(PyObject *module, PyObject *has_mappable)
{
    session_of(module)->reads.in_flight.has_mappable = has_mappable == Py_True;
    Py_RETURN_NONE;
}

static PyObject *is_reading(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long node;

    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    sections_wait_for(&session->replying, node); /* a READ may be decided, and not with the engine yet */
    return PyBool_FromLong(in_flight_has(&session->reads.in_flight, node));
}

static PyObject *read_ahead_end(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    const struct stream_of_reads *bucket;
    unsigned long long node, offset, end = 0;

    if (!PyArg_ParseTuple(args, "KK", &node, &offset))
        return NULL;
    bucket = session->reads.streams.buckets[node % STREAM_BUCKETS];
    mutex_lock(&session->records.lock);
    for (const struct stream_of_reads *stream = bucket; stream < bucket + STREAMS; stream++) {
        if (stream->node == node && stream->first <= offset && offset < stream->next) {
            end = stream->asked > stream->next ? stream->asked : 0;
            break;
        }
    }
    mutex_unlock(&session->records.lock);
    return PyLong_FromUnsignedLongLong(end);
}

static PyObject *seen_reads(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct session *session = session_of(module);

    return read_log_take(&session->reads.log, &session->records.lock);
}

static PyObject *read_counts(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct read_counts counts = in_flight_counts(&session_of(module)->reads.in_flight);

    return Py_BuildValue("KKK", counts.answered, counts.answered_bytes, counts.returned);
}

PyMethodDef reads_methods[] = {
    {"begin_reads", begin_reads, METH_VARARGS, NULL},
    {"end_reads", end_reads, METH_NOARGS, NULL},
    {"offer_pieces", offer_pieces, METH_VARARGS, NULL},
    {"is_reading", is_reading, METH_VARARGS, NULL},
    {"read_ahead_end", read_ahead_end, METH_VARARGS, NULL},
    {"seen_reads", seen_reads, METH_NOARGS, NULL},
    {"read_counts", read_counts, METH_NOARGS, NULL},
    {"expect_mappings", expect_mappings, METH_O, NULL},
    {0},
};
