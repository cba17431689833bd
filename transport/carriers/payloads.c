/*
 * Jobs that hash or copy a large payload, or move it over an RDMA channel, without the interpreter, in a thread of
 * their own or the caller's. A job decides nothing: it ends early when its peer is quiet, and Python goes on.
 *
 * A job holds its buffers and its channel until it is freed. Between its start and the join only its thread changes it.
 */
#include <Python.h>
#include <stdatomic.h>
#include <sys/eventfd.h>

#include "poller.h"
#include "socket.h"
#include "tls_context.h"
#include "tls_names.h"
#include "tls_records.h"
#include "transport/native/channel.h"
#include "transport/native/checksum.h"
#include "transport/native/constants.h"
#include "transport/native/stream.h"
#include "transport/native/threads.h"
#include "transport/wire/wire.h"

struct job {
    int kind;
    int wake; /* an eventfd: the thread writes to it at its end, and Python to make it end */
    pid_t process;
    pthread_t thread;
    bool has_thread;
    atomic_bool is_stopped;
    PyObject *owner; /* of the channel */
    struct channel *channel;

    size_t done_bytes;
    struct window hashes; /* in ``scratch`` */

    char *scratch;
    Py_ssize_t count;
    Py_buffer buffers[];
};

/* --- without the interpreter's lock --- */

static void add_hash(struct job *job, const char *block, size_t size)
{
    uint64_t canonical = htobe64(checksum_of(block, size));

    memcpy(job->hashes.at + job->hashes.left, &canonical, sizeof canonical);
    job->hashes.left += sizeof canonical;
}

/* An empty buffer ends a chunk. A block that lies in several buffers is joined at the start of ``scratch``. */
static void hash_all(struct job *job)
{
    size_t joined = 0;

    job->hashes = (struct window){job->scratch + BLOCK_BYTES, 0};
    for (Py_ssize_t i = 0; i < job->count; i++) {
        bool is_last = i + 1 == job->count || !job->buffers[i + 1].len;

        for (struct window from = {job->buffers[i].buf, job->buffers[i].len}; from.left;) {
            size_t size = Py_MIN(from.left, BLOCK_BYTES - joined);
            bool ends_block = is_last || joined + size == BLOCK_BYTES;

            if (joined || !ends_block)
                memcpy(job->scratch + joined, from.at, size);
            if (ends_block)
                add_hash(job, joined ? job->scratch : from.at, joined + size);
            joined = ends_block ? 0 : joined + size;
            advance(&from, size);
        }
    }
}

static void gather(struct job *job)
{
    struct window to = {job->buffers->buf, job->buffers->len};

    for (Py_buffer *from = job->buffers + 1; from < job->buffers + job->count && (size_t)from->len <= to.left; from++) {
        memcpy(to.at, from->buf, from->len);
        advance(&to, from->len);
    }
}

/* The channel keeps a failure for Python's next call. */
static void move_over_channel(struct job *job)
{
    struct iovec all[IOV_MAX];
    struct parts parts = {all, Py_MIN(job->count, IOV_MAX), 0};

    for (size_t i = 0; i < parts.count; i++) {
        all[i] = (struct iovec){job->buffers[i].buf, job->buffers[i].len};
        parts.bytes += all[i].iov_len;
    }
    job->done_bytes = parts.bytes;
    job->channel->move(job->channel, job->kind == JOB_SEND ? SENDING : RECEIVING, &parts,
                       (struct turn){&job->is_stopped, job->wake, QUIET_MS, stream_now_ms() + TURN_MS});
    job->done_bytes -= parts.bytes;
}

static void (*const run[])(struct job *) = {
    [JOB_HASH] = hash_all, [JOB_SEND] = move_over_channel, [JOB_RECEIVE] = move_over_channel, [JOB_GATHER] = gather};

static void *work(void *argument)
{
    struct job *job = argument;

    pthread_setname_np(pthread_self(), "shoal-payload");
    run[job->kind](job);
    eventfd_write(job->wake, 1);
    return NULL;
}

/* --- for Python --- */

/* False: this is a forked child, which has a copy of the job in any state, and not its thread. */
static bool join(struct job *job)
{
    if (job->process != getpid())
        return false;
    if (job->has_thread) {
        job->is_stopped = true;
        eventfd_write(job->wake, 1);
        pthread_join(job->thread, NULL);
        job->has_thread = false;
    }
    return true;
}

static void job_free(struct job *job)
{
    assert(!job->has_thread);
    while (job->count)
        PyBuffer_Release(&job->buffers[--job->count]);
    Py_XDECREF(job->owner);
    free(job->scratch);
    free(job);
}

static void drop(PyObject *capsule)
{
    struct job *job = PyCapsule_GetPointer(capsule, "job");

    if (join(job))
        job_free(job);
}

/* NULL: an exception is set. */
static struct job *job_new(int kind, PyObject *buffers)
{
    Py_ssize_t count = PyTuple_GET_SIZE(buffers);
    struct job *job = calloc(1, sizeof *job + count * sizeof *job->buffers);
    size_t hashes_bytes = 0;

    if (!job)
        return (void *)PyErr_NoMemory();
    job->kind = kind;
    job->process = getpid();
    for (Py_buffer *next = job->buffers; job->count < count; job->count++, next++) {
        bool is_filled = kind == JOB_RECEIVE || (kind == JOB_GATHER && !job->count);

        if (PyObject_GetBuffer(PyTuple_GET_ITEM(buffers, job->count), next,
                               is_filled ? PyBUF_WRITABLE : PyBUF_SIMPLE)) {
            job_free(job);
            return NULL;
        }
        hashes_bytes += checksum_hashes_bytes(next->len);
    }
    job->scratch = malloc(kind == JOB_HASH ? BLOCK_BYTES + hashes_bytes : 1);
    job->hashes.at = job->scratch;
    if (job->scratch)
        return job;
    job_free(job);
    return (void *)PyErr_NoMemory();
}

static PyObject *start(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *buffers, *owner, *capsule;
    int kind, wake;
    struct job *job;

    if (!PyArg_ParseTuple(arguments, "iO!Oi", &kind, &PyTuple_Type, &buffers, &owner, &wake))
        return NULL;
    if (kind < JOB_HASH || kind > JOB_GATHER || (kind == JOB_GATHER && !PyTuple_GET_SIZE(buffers)) ||
        ((kind == JOB_SEND || kind == JOB_RECEIVE) && !channel_in(owner)))
        return PyErr_Format(PyExc_ValueError, "there is no job of kind %d", kind);
    if (!(job = job_new(kind, buffers)))
        return NULL;
    capsule = PyCapsule_New(job, "job", drop);
    if (!capsule) {
        job_free(job);
        return NULL;
    }
    job->wake = wake;
    job->channel = channel_in(owner);
    job->owner = Py_NewRef(owner);
    if (wake < 0) {
        Py_BEGIN_ALLOW_THREADS
        run[kind](job);
        Py_END_ALLOW_THREADS
    } else if ((errno = thread_start(&job->thread, STACK_BYTES, work, job))) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_CLEAR(capsule);
    } else {
        job->has_thread = true;
    }
    return capsule;
}

static PyObject *finish(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct job *job = PyCapsule_GetPointer(capsule, "job");

    if (!job)
        return NULL;
    if (!join(job))
        return Py_BuildValue("iy", 0, "");
    return Py_BuildValue("ny#", job->done_bytes, job->hashes.at, job->hashes.left);
}

static PyMethodDef methods[] = {
    {"context", new_context, METH_VARARGS, NULL},
    {"session", new_session, METH_VARARGS, NULL},
    {"handshake", continue_handshake, METH_VARARGS, NULL},
    {"peer", verified_peer, METH_O, NULL},
    {"certificate_terms", certificate_terms, METH_VARARGS, NULL},
    {"decrypt", decrypt_records, METH_VARARGS, NULL},
    {"encrypt", encrypt_records, METH_VARARGS, NULL},
    {"start", start, METH_VARARGS, NULL},
    {"finish", finish, METH_O, NULL},
    {0},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_payloads", .m_size = -1,
                                        .m_methods = methods};

PyMODINIT_FUNC PyInit__payloads(void)
{
    PyObject *module = records_prepare() ? PyModule_Create(&definition) : PyErr_NoMemory();

    if (module && (PyModule_AddType(module, &wire_type) || PyModule_AddType(module, &poller_type) ||
                   PyModule_AddType(module, &socket_type)))
        Py_CLEAR(module);
    return module;
}
