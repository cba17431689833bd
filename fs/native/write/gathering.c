#include <Python.h>

#include "write/gathering.h"

#include <string.h>
#include <sys/eventfd.h>

#include "core/session.h"

#define GROWTH 16 /* a run has room for so many times what its stream has shown */
#define LONG_STREAM_BYTES \
    (2ull * SLAB_BYTES) /* the unused end of its last slab, which no budget counts, is small beside it */

void gathering_init(struct gathering *gathering)
{
    mutex_init(&gathering->lock);
    pthread_cond_init(&gathering->copied, NULL);
    gathering->wake = -1;
}

/* False: it is no plain WRITE. */
static bool parse_write(const struct request *request, struct fuse_write_in *asked)
{
    if (request->header.opcode != FUSE_WRITE || !request_argument(request, asked, sizeof *asked))
        return false;
    return asked->size && asked->size == request->size - sizeof *asked && write_is_plain(asked);
}

static struct write_permit *permit_of(struct gathering *gathering, uint64_t handle)
{
    for (size_t at = 0; at < gathering->permit_count; at++)
        if (gathering->permits[at].handle == handle)
            return &gathering->permits[at];
    return NULL;
}

static bool covers(const struct write_permit *permit, uint64_t node, const struct fuse_write_in *asked)
{
    return node == permit->node && asked->offset >= permit->start && asked->offset <= permit->end &&
           asked->size <= permit->end - asked->offset;
}

static bool is_full(const struct gathering *gathering)
{
    return gathering->run_count == GATHERED_RUNS_MAX ||
           (gathering->run_count && gathering->bytes >= gathering->bytes_max);
}

static bool is_used_up(const struct write_permit *permit, const struct fuse_write_in *asked)
{
    return permit && permit->is_recorded && asked->size > permit->recorded_bytes_left;
}

static struct write_run *last_run_of(struct gathering *gathering, uint64_t node)
{
    for (size_t at = gathering->run_count; at--;)
        if (gathering->runs[at].node == node)
            return &gathering->runs[at];
    return NULL;
}

/* The slab in which the write has room, if it continues a long stream; otherwise NULL. The first begins with a window,
 * so that the end of a slab seldom divides a chunk. */
static struct slab *slab_for(struct write_permit *permit, const struct fuse_write_in *asked)
{
    bool is_long = asked->offset - permit->stream_start >= LONG_STREAM_BYTES;
    bool may_begin = permit->slab || asked->offset % permit->window_bytes < FUSE_IO_BYTES_MAX;

    if (!is_long || (permit->slab && asked->size > SLAB_BYTES - permit->slab->used_bytes)) {
        slab_release(permit->slab);
        permit->slab = NULL;
    }
    if (is_long && may_begin && !permit->slab && asked->size <= SLAB_BYTES)
        permit->slab = slab_take();
    return permit->slab;
}

static void end_permits(struct gathering *gathering)
{
    while (gathering->permit_count)
        slab_release(gathering->permits[--gathering->permit_count].slab);
}

/* A run with room for the write at its end, or NULL. The gathering is not full. */
static struct write_run *run_for(struct gathering *gathering, uint64_t node, const struct fuse_write_in *asked,
                                 struct write_permit *permit)
{
    struct write_run *run = last_run_of(gathering, node);
    bool continues = run && run->handle == asked->fh && run->offset + run->size == asked->offset;
    size_t capacity = Py_MIN(permit->window_bytes - asked->offset % permit->window_bytes, permit->end - asked->offset);
    struct slab *slab;
    char *data;

    if (asked->offset != permit->stream_end)
        permit->stream_start = asked->offset;
    permit->stream_end = asked->offset + asked->size;
    if (continues && asked->size <= run->capacity - run->size)
        return run;
    if (run && !continues)
        capacity = 0; /* a program that jumps may well do so again */
    capacity = Py_MIN(capacity, GROWTH * Py_MAX(asked->size, continues ? run->size : 0));
    capacity = Py_MAX(Py_MIN(capacity, gathering->bytes_max), asked->size);
    if ((slab = slab_for(permit, asked)))
        capacity = Py_MIN(capacity, SLAB_BYTES - slab->used_bytes);
    if (!(data = slab ? slab_retain(slab)->data + slab->used_bytes : malloc(capacity)))
        return NULL;
    run = &gathering->runs[gathering->run_count++];
    *run = (struct write_run){
        .handle = asked->fh, .node = node, .offset = asked->offset, .capacity = capacity, .data = data, .slab = slab};
    return run;
}

static bool reserve(struct gathering *gathering, struct request *request, const struct fuse_write_in *asked)
{
    struct write_permit *permit = permit_of(gathering, asked->fh);
    uint64_t node = request->header.nodeid;
    struct write_run *run;

    assert_held(&gathering->lock);
    if (!permit || !covers(permit, node, asked) || is_full(gathering) || is_used_up(permit, asked))
        return false;
    if (permit->is_recorded && !recorder_has_room(&gathering->recorder, asked->size))
        return false;
    if (!(run = run_for(gathering, node, asked, permit)))
        return false;
    request->gathered = (struct gathered){.to = run->data + run->size, .turn = gathering->turn, .wake = -1};
    run->size += asked->size;
    if (run->slab)
        run->slab->used_bytes += asked->size; /* only the last run of a slab can grow */
    run->writes++;
    run->written_ns = present_ns();
    if (permit->is_recorded) {
        permit->recorded_bytes_left -= asked->size;
        request->gathered.slot =
            recorder_reserve(&gathering->recorder, node, asked->offset, asked->size, run->written_ns);
        request->gathered.recorder = gathering->recorder.memory.buf;
    }
    gathering->bytes += asked->size;
    gathering->copies[gathering->turn]++;
    if (!gathering->has_woken &&
        (gathering->bytes >= gathering->bytes_due || 2 * gathering->run_count > GATHERED_RUNS_MAX)) {
        gathering->has_woken = true;
        request->gathered.wake = gathering->wake;
    }
    return true;
}

bool write_permitted(struct session *session, struct request *request)
{
    struct gathering *gathering = &session->gathering;
    struct fuse_write_in asked;
    bool is_reserved;

    if (!parse_write(request, &asked) || request->left_s <= 0)
        return false;
    mutex_lock(&gathering->lock);
    is_reserved = reserve(gathering, request, &asked);
    mutex_unlock(&gathering->lock);
    if (!is_reserved)
        return false;
    request->reply.write.size = asked.size;
    return reply_with(request, &request->reply.write, sizeof request->reply.write);
}

static void copy_bytes(const struct request *request, char *to)
{
    memcpy(to, request->body + sizeof(struct fuse_write_in), request->reply.write.size);
}

void gathering_record(const struct request *request)
{
    const struct gathered *gathered = &request->gathered;

    if (!gathered->to || !gathered->slot)
        return;
    copy_bytes(request, gathered->recorder + gathered->slot->position);
    gathered->slot->length = request->reply.write.size;
}

void gathering_copy(struct gathering *gathering, const struct request *request)
{
    const struct gathered *gathered = &request->gathered;

    if (!gathered->to)
        return;
    copy_bytes(request, gathered->to);
    if (gathered->wake >= 0)
        eventfd_write(gathered->wake, 1); /* while it counts as a copy, the descriptor stays open */
    mutex_lock(&gathering->lock);
    if (!--gathering->copies[gathered->turn])
        pthread_cond_signal(&gathering->copied);
    mutex_unlock(&gathering->lock);
}

/* The writes have had their replies, so going on without their bytes would lose them silently. */
static void require(PyObject *result)
{
    if (result)
        return;
    PyErr_Print();
    Py_FatalError("writes that were accepted without Python cannot be taken over");
}

bool gathering_ask(struct gathering *gathering, const struct request *request)
{
    struct fuse_write_in asked;
    PyObject *done;
    bool was_full;

    if (!gathering->ask || !parse_write(request, &asked))
        return false;
    mutex_lock(&gathering->lock);
    was_full = is_full(gathering) || is_used_up(permit_of(gathering, asked.fh), &asked);
    mutex_unlock(&gathering->lock);
    done = PyObject_CallFunction(gathering->ask, "KKIOI", (unsigned long long)asked.fh,
                                 (unsigned long long)asked.offset, (unsigned int)asked.size,
                                 was_full ? Py_True : Py_False, (unsigned int)request->header.pid);
    require(done);
    Py_DECREF(done);
    return true;
}

static bool has_runs(struct gathering *gathering)
{
    size_t count;

    mutex_lock(&gathering->lock);
    count = gathering->run_count;
    mutex_unlock(&gathering->lock);
    return count;
}

/* A file with a run has a permit, because permits end only together, and with the runs. */
void gathering_interrupt(struct gathering *gathering, const struct request *request)
{
    bool ends = request->kind->writes == ENDS_WRITES;
    PyObject *done;

    if (!gathering->permit_count || request->kind->concerns == NO_FILE)
        return;
    for (size_t at = 0; at < gathering->permit_count; at++)
        ends |= gathering->permits[at].node == request->header.nodeid;
    if (!ends && (request->kind->writes == SEES_OWN_WRITES || !has_runs(gathering)))
        return;
    require(done = PyObject_CallOneArg(gathering->take, ends ? Py_True : Py_False));
    Py_DECREF(done);
}

void gathering_end(struct gathering *gathering)
{
    for (size_t at = 0; at < gathering->run_count; at++)
        run_free(&gathering->runs[at]);
    gathering->run_count = 0;
    end_permits(gathering);
    gathering->bytes = 0;
    gathering->wake = -1;
    gathering->has_woken = false;
    PyBuffer_Release(&gathering->recorder.memory);
    gathering->recorder = (struct recorder){0};
    Py_CLEAR(gathering->ask);
    Py_CLEAR(gathering->take);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *on_writes(PyObject *module, PyObject *args)
{
    struct gathering *gathering = &session_of(module)->gathering;
    PyObject *ask, *take;
    int wake;

    if (!PyArg_ParseTuple(args, "OOi", &ask, &take, &wake))
        return NULL;
    Py_XSETREF(gathering->ask, Py_NewRef(ask));
    Py_XSETREF(gathering->take, Py_NewRef(take));
    mutex_lock(&gathering->lock);
    gathering->wake = wake;
    mutex_unlock(&gathering->lock);
    Py_RETURN_NONE;
}

static PyObject *record_writes(PyObject *module, PyObject *args)
{
    struct gathering *gathering = &session_of(module)->gathering;
    Py_buffer before = gathering->recorder.memory;
    struct recorder recorder;
    unsigned size, entry_min, position;

    if (!PyArg_ParseTuple(args, "w*III", &recorder.memory, &size, &entry_min, &position))
        return NULL;
    recorder.size = size;
    recorder.entry_min = entry_min;
    recorder.position = position;
    if (gathering->permit_count || size > RECORDER_SLOTS_AT || !entry_min || size / entry_min > RECORDER_ENTRIES_MAX ||
        (size_t)recorder.memory.len < RECORDER_SLOTS_AT + RECORDER_ENTRIES_MAX * sizeof(struct recorder_slot)) {
        PyBuffer_Release(&recorder.memory);
        return PyErr_Format(PyExc_ValueError, "a recorder needs room for its slots, and precedes the permits");
    }
    mutex_lock(&gathering->lock);
    gathering->recorder = recorder;
    mutex_unlock(&gathering->lock);
    PyBuffer_Release(&before);
    Py_RETURN_NONE;
}

static PyObject *permit_writes(PyObject *module, PyObject *args)
{
    struct gathering *gathering = &session_of(module)->gathering;
    unsigned long long handle, node, start, end, window_bytes, bytes_max, bytes_due, recorded_bytes;
    struct write_permit *permit;

    if (!PyArg_ParseTuple(args, "KKKKKKKK", &handle, &node, &start, &end, &window_bytes, &bytes_max, &bytes_due,
                          &recorded_bytes))
        return NULL;
    permit = permit_of(gathering, handle);
    if (!gathering->take || !window_bytes || (permit && permit->node != node))
        return PyErr_Format(PyExc_ValueError, "a permit needs on_writes() and a window, and keeps its node");
    mutex_lock(&gathering->lock);
    if (!permit && gathering->permit_count < GATHERED_HANDLES_MAX) {
        permit = &gathering->permits[gathering->permit_count++];
        *permit = (struct write_permit){.handle = handle, .node = node};
    }
    if (permit) {
        permit->start = start;
        permit->end = end;
        permit->window_bytes = window_bytes;
        permit->is_recorded = recorded_bytes;
        permit->recorded_bytes_left = recorded_bytes;
    }
    gathering->bytes_max = bytes_max;
    gathering->bytes_due = bytes_due;
    mutex_unlock(&gathering->lock);
    Py_RETURN_NONE;
}

static PyObject *take_writes(PyObject *module, PyObject *ends)
{
    struct gathering *gathering = &session_of(module)->gathering;
    struct write_run runs[GATHERED_RUNS_MAX];
    size_t count, position;
    PyObject *list, *one;

    mutex_lock(&gathering->lock);
    count = gathering->run_count;
    position = gathering->recorder.position;
    memcpy(runs, gathering->runs, count * sizeof *runs);
    gathering->run_count = 0;
    gathering->bytes = 0;
    gathering->has_woken = false;
    if (ends != Py_False)
        end_permits(gathering);
    gathering->turn = !gathering->turn;
    while (gathering->copies[!gathering->turn])
        mutex_wait(&gathering->lock, &gathering->copied);
    mutex_unlock(&gathering->lock);

    require(list = PyList_New((Py_ssize_t)count));
    for (size_t at = 0; at < count; at++) {
        require(one = run_give(&runs[at]));
        PyList_SET_ITEM(list, (Py_ssize_t)at, one);
    }
    require(one = Py_BuildValue("Nn", list, (Py_ssize_t)position));
    return one;
}

static PyObject *keep_slabs(PyObject *Py_UNUSED(module), PyObject *args)
{
    unsigned long long bytes;
    int lends;

    if (!PyArg_ParseTuple(args, "Kp", &bytes, &lends))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    slabs_keep(bytes);
    if (lends)
        slabs_lend();
    Py_END_ALLOW_THREADS
    Py_RETURN_NONE;
}

PyMethodDef gathering_methods[] = {
    {"keep_slabs", keep_slabs, METH_VARARGS, NULL},       {"on_writes", on_writes, METH_VARARGS, NULL},
    {"record_writes", record_writes, METH_VARARGS, NULL}, {"permit_writes", permit_writes, METH_VARARGS, NULL},
    {"take_writes", take_writes, METH_O, NULL},           {0},
};
