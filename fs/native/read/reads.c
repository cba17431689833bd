#define _GNU_SOURCE
#include "read/reads.h"

#include <stdlib.h>
#include <string.h>

#include "core/lease_clock.h"
#include "remote/lines.h"
#include "core/node_table.h"
#include "read/read_log.h"
#include "read/readers.h"
#include "remote/scattered.h"

#define FILES_MAX 16384
#define SEGMENTS_MAX 1024

struct file {
    uint64_t node;
    uint64_t size;
    struct piece **pieces; /* Invariant: in the order of their offsets, and none overlaps another */
    size_t count;
    struct streams streams;
};

struct segment_slot {
    uint64_t key;
    struct segment *segment;
};

static struct node_table files = {.entry_size = sizeof(struct file), .count_max = FILES_MAX};
static struct node_table segments = {.entry_size = sizeof(struct segment_slot), .count_max = SEGMENTS_MAX};
static size_t pieces_count, pieces_max; /* of all files; a maximum of 0 means that begin_reads() was not called */
static uint64_t last_returned;          /* the number of that request; it goes to Python in any case */

/* The index of the first piece that ends after the offset. */
static size_t first_behind(const struct file *file, uint64_t offset)
{
    size_t low = 0, high = file->count;

    while (low < high) {
        size_t middle = (low + high) / 2;
        const struct place *at = &file->pieces[middle]->at;

        if (at->offset + at->length <= offset)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

static bool find_source(const struct place *at, struct source *source)
{
    const struct segment_slot *slot = at->line ? NULL : node_table_find(&segments, at->segment);

    *source = (struct source){slot ? slot->segment : NULL, at->line ? lines_find(at->line) : NULL};
    return source->segment || source->line;
}

/* False: Python has to provide a piece or its source first. */
static bool find_parts(const struct file *file, struct read_job *job, bool *is_remote)
{
    uint64_t offset = job->request.body.offset, size = job->request.body.size, end;

    if (!file || offset >= file->size || !size || size > READ_BYTES_MAX)
        return false;
    end = file->size - offset < size ? file->size : offset + size;
    for (size_t i = first_behind(file, offset); offset < end; i++) {
        struct piece *piece = i < file->count ? file->pieces[i] : NULL;
        struct source source;
        uint64_t stop;

        if (!piece || piece->at.offset > offset || piece->is_bad || job->count == PARTS_MAX ||
            !find_source(&piece->at, &source))
            return false;
        stop = piece->at.offset + piece->at.length < end ? piece->at.offset + piece->at.length : end;
        job->parts[job->count++] = (struct read_part){piece, source, offset, stop - offset};
        *is_remote |= source.line != NULL;
        offset = stop;
    }
    return true;
}

bool read_from_disk(const struct fuse_in_header *header, const void *body, size_t size)
{
    static uint64_t last_declined; /* each request for Python passes here twice */
    struct read_job job = {.request.header = *header};
    struct file *file = node_table_find(&files, header->nodeid);
    const struct fuse_read_in *read = &job.request.body;
    bool is_offered, is_remote = false, is_left, is_taken;

    if (size != sizeof job.request.body || header->unique == last_declined)
        return false;
    memcpy(&job.request.body, body, size);
    is_offered = header->unique != last_returned && find_parts(file, &job, &is_remote) && lease_left_s() > 0;
    is_left = is_offered && is_remote && !is_scattered(&file->streams, header->nodeid, read->offset, read->size);
    is_taken = is_offered && !is_left && readers_take(&job);
    if (!is_left || read->size >= SCATTERED_BYTES_MAX) /* a small one would only lead to the same offer again */
        read_log_note(&job.request, is_taken);
    if (!is_taken)
        last_declined = header->unique;
    return is_taken;
}

size_t read_returned(void *message)
{
    struct read_request request;

    if (!readers_returned(&request))
        return 0;
    last_returned = request.header.unique;
    memcpy(message, &request, sizeof request);
    return sizeof request;
}

static void release_pieces(struct piece **pieces, size_t count)
{
    for (size_t i = 0; i < count; i++)
        piece_release(pieces[i]);
}

static void forget_files(void)
{
    for (struct file *file = NULL; (file = node_table_next(&files, file));) {
        release_pieces(file->pieces, file->count);
        free(file->pieces);
    }
    node_table_clear(&files);
    pieces_count = 0;
}

static void forget_segments(void)
{
    for (struct segment_slot *slot = NULL; (slot = node_table_next(&segments, slot));)
        segment_release(slot->segment);
    node_table_clear(&segments);
}

void reads_end(void)
{
    readers_end();
    read_log_over(-1);
    forget_files();
    forget_segments();
    lines_end();
    pieces_max = 0;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static const char begin_reads_doc[] = "begin_reads(xxhash, threads, pieces, cache_blocks, returned, seen) -> bool\n\n"
    "Read with at most this many threads, keep at most this many pieces, and verify with the shared library at the "
    "path xxhash. False if that lacks xxHash: then all offers are refused. cache_blocks: the size of Python's cache. "
    "Two eventfds are signalled until the session ends: returned when a READ waits to be served again, seen when "
    "seen_reads() has entries.";

static PyObject *begin_reads(PyObject *self, PyObject *args)
{
    const char *library;
    unsigned threads, pieces, cache_blocks;
    int returned, seen;

    (void)self;
    if (!PyArg_ParseTuple(args, "yIIIii", &library, &threads, &pieces, &cache_blocks, &returned, &seen))
        return NULL;
    read_log_over(seen);
    if (!hash_with(library))
        Py_RETURN_FALSE;
    readers_begin(threads, returned);
    scattered_begin(cache_blocks);
    pieces_max = pieces;
    Py_RETURN_TRUE;
}

static const char end_reads_doc[] = "end_reads()\n\nAs the end of the session: READs in progress are answered with EIO.";

static PyObject *end_reads(PyObject *self, PyObject *args)
{
    (void)self;
    (void)args;
    reads_end();
    Py_RETURN_NONE;
}

static bool parse_place(PyObject *fields, struct place *at)
{
    unsigned long long n[11];
    const char *hash, *permit;
    Py_ssize_t hash_size, permit_size;

    if (!PyArg_Parse(fields, "(KKKKy#KKKKKKKy#)", &n[0], &n[1], &n[2], &n[3], &hash, &hash_size, &n[4], &n[5], &n[6], &n[7],
                     &n[8], &n[9], &n[10], &permit, &permit_size))
        return false;
    *at = (struct place){n[0], n[1], n[2], n[3], {0}, n[4], n[5], n[6], n[7], n[8], {n[9], n[10], (uint64_t)permit_size, {0}}};
    if ((size_t)permit_size <= sizeof at->copy.permit) /* otherwise piece_new() refuses it */
        memcpy(at->copy.permit, permit, (size_t)permit_size);
    if ((size_t)hash_size == sizeof at->chunk_hash) /* otherwise nothing matches it */
        memcpy(at->chunk_hash, hash, sizeof at->chunk_hash);
    return true;
}

/* The file's existing piece, with the hashes that it has read, or else a new one. NULL: see piece_new(). */
static struct piece *piece_at(const struct file *file, const struct place *at)
{
    size_t i = first_behind(file, at->offset);

    if (i == file->count || file->pieces[i]->is_bad || memcmp(&file->pieces[i]->at, at, sizeof *at))
        return piece_new(at);
    file->pieces[i]->users++;
    return file->pieces[i];
}

/* Replaces the pieces that overlap [start, end) with those of the list. False: nothing has changed. */
static bool replace_pieces(struct file *file, uint64_t start, uint64_t end, PyObject *list)
{
    size_t offered = (size_t)PyList_GET_SIZE(list), first = first_behind(file, start), last = first, count = first;
    struct piece **pieces;

    while (last < file->count && file->pieces[last]->at.offset < end)
        last++;
    if (pieces_count - (last - first) + offered > pieces_max || !(pieces = calloc(file->count + offered + 1, sizeof *pieces)))
        return false;
    for (size_t i = 0; i < offered; i++) {
        struct place at;

        if (!parse_place(PyList_GET_ITEM(list, (Py_ssize_t)i), &at)) {
            release_pieces(pieces + first, count - first);
            free(pieces);
            return false;
        }
        if (at.offset >= start && at.offset < end && at.length <= end - at.offset && (pieces[count] = piece_at(file, &at))) {
            start = at.offset + at.length;
            count++;
        }
    }
    for (size_t i = 0; i < file->count; i++) {
        if (i < first || i >= last)
            pieces[i < first ? i : count++] = file->pieces[i];
        else
            piece_release(file->pieces[i]);
    }
    free(file->pieces);
    pieces_count += count - file->count;
    file->pieces = pieces;
    file->count = count;
    return true;
}

static const char offer_pieces_doc[] = "offer_pieces(node, size, start, end, pieces) -> bool\n\n"
    "Set the file's size, and its pieces in [start, end), in order. Invalid pieces are skipped. False if the table is "
    "full.";

static PyObject *offer_pieces(PyObject *self, PyObject *args)
{
    unsigned long long node, size, start, end;
    PyObject *list;
    struct file *file;

    (void)self;
    if (!PyArg_ParseTuple(args, "KKKKO!", &node, &size, &start, &end, &PyList_Type, &list))
        return NULL;
    if (!(file = node_table_put(&files, node)) || !replace_pieces(file, start, end, list))
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_False);
    file->size = size;
    Py_RETURN_TRUE;
}

static const char withdraw_pieces_doc[] = "withdraw_pieces(node)\n\n"
    "No further READ of the file is taken. Those in progress go on: see is_reading().";

static PyObject *withdraw_pieces(PyObject *self, PyObject *args)
{
    unsigned long long node;
    struct file *file;

    (void)self;
    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    if ((file = node_table_find(&files, node))) {
        release_pieces(file->pieces, file->count);
        free(file->pieces);
        pieces_count -= file->count;
        node_table_take_out(&files, file);
    }
    Py_RETURN_NONE;
}

static const char withdraw_all_pieces_doc[] = "withdraw_all_pieces()\n\nAs withdraw_pieces() of every file.";

static PyObject *withdraw_all_pieces(PyObject *self, PyObject *args)
{
    (void)self;
    (void)args;
    forget_files();
    Py_RETURN_NONE;
}

static const char add_segment_doc[] = "add_segment(key, fd)\n\n"
    "Pieces with this key, which is not 0, are read from a duplicate of the descriptor, if there is room.";

static PyObject *add_segment(PyObject *self, PyObject *args)
{
    unsigned long long key;
    int fd;
    struct segment_slot *slot;

    (void)self;
    if (!PyArg_ParseTuple(args, "Ki", &key, &fd))
        return NULL;
    slot = node_table_put(&segments, key);
    if (slot && !slot->segment && !(slot->segment = segment_new(fd)))
        node_table_take_out(&segments, slot);
    Py_RETURN_NONE;
}

static const char recall_segments_doc[] = "recall_segments()\n\n"
    "Close all duplicates: now, or when the reads of them have ended.";

static PyObject *recall_segments(PyObject *self, PyObject *args)
{
    (void)self;
    (void)args;
    forget_segments();
    Py_RETURN_NONE;
}

static const char is_reading_doc[] = "is_reading(node) -> bool\n\n"
    "Whether a READ of the file is in progress here. The kernel has its pages locked.";

static PyObject *is_reading(PyObject *self, PyObject *args)
{
    unsigned long long node;

    (void)self;
    if (!PyArg_ParseTuple(args, "K", &node))
        return NULL;
    return PyBool_FromLong(readers_have(node));
}

static const char give_up_reads_doc[] = "give_up_reads(waited_s)\n\n"
    "Return the READs that have waited this long for a disk to Python. No others are accepted until that disk "
    "responds.";

static PyObject *give_up_reads(PyObject *self, PyObject *args)
{
    double waited_s;

    (void)self;
    if (!PyArg_ParseTuple(args, "d", &waited_s))
        return NULL;
    readers_give_up(waited_s);
    Py_RETURN_NONE;
}

static const char seen_reads_doc[] = "seen_reads() -> list[tuple]\n\nREADs of large files since the last call: read_log.h.";

static PyObject *seen_reads(PyObject *self, PyObject *args)
{
    (void)self;
    (void)args;
    return read_log_take();
}

static const char read_counts_doc[] = "read_counts() -> (answered, bytes, returned)\n\nOf the READs that were taken here.";

static PyObject *read_counts(PyObject *self, PyObject *args)
{
    struct read_counts counts = readers_counts();

    (void)self;
    (void)args;
    return Py_BuildValue("KKK", (unsigned long long)counts.answered, (unsigned long long)counts.answered_bytes,
                         (unsigned long long)counts.returned);
}

PyMethodDef reads_methods[] = {
    {"begin_reads", begin_reads, METH_VARARGS, begin_reads_doc},
    {"end_reads", end_reads, METH_NOARGS, end_reads_doc},
    {"offer_pieces", offer_pieces, METH_VARARGS, offer_pieces_doc},
    {"withdraw_pieces", withdraw_pieces, METH_VARARGS, withdraw_pieces_doc},
    {"withdraw_all_pieces", withdraw_all_pieces, METH_NOARGS, withdraw_all_pieces_doc},
    {"add_segment", add_segment, METH_VARARGS, add_segment_doc},
    {"recall_segments", recall_segments, METH_NOARGS, recall_segments_doc},
    {"is_reading", is_reading, METH_VARARGS, is_reading_doc},
    {"give_up_reads", give_up_reads, METH_VARARGS, give_up_reads_doc},
    {"seen_reads", seen_reads, METH_NOARGS, seen_reads_doc},
    {"read_counts", read_counts, METH_NOARGS, read_counts_doc},
    {NULL, NULL, 0, NULL},
};
