/*
 * Jobs that hash, copy, send or receive a large payload without the interpreter, in a thread of their own or the
 * caller's. A job parses and decides nothing: it ends early when its socket is quiet, and Python goes on from there.
 *
 * A job holds its buffers and its session until it is freed. Between its start and the join only its thread changes it.
 */
#include <Python.h>
#include <poll.h>
#include <stdatomic.h>
#include <sys/eventfd.h>
#include <sys/socket.h>

#include "tls_context.h"
#include "tls_records.h"
#include "transport/native/channel.h"
#include "transport/native/checksum.h"
#include "transport/native/constants.h"
#include "transport/native/stream.h"
#include "transport/native/threads.h"

#define PORTION_BYTES (128u << 10) /* of plain text at a time; it stays in the processor's cache */
#define STACK_BYTES (256u << 10)
#define QUIET_MS 50 /* a slow peer keeps no thread */
#define TURN_MS 400 /* so that Python sees that the peer is alive */

struct job {
    int kind, socket;
    int wake; /* an eventfd: the thread writes to it at its end, and Python to make it end */
    pid_t process;
    pthread_t thread;
    bool has_thread;
    atomic_bool is_stopped;
    int64_t until_ms;
    PyObject *owner; /* of the session or the channel */
    struct session *session; /* NULL: no TLS, or the job is joined */
    struct channel *channel; /* instead of the socket, over RDMA */

    size_t done_bytes;
    struct window rest; /* in ``scratch``: the hashes, or cipher text that is not sent or not decrypted */
    int error;
    const char *tls_failure;

    char *scratch;
    Py_ssize_t count;
    Py_buffer buffers[];
};

/* --- without the interpreter's lock --- */

static void add_hash(struct job *job, const char *block, size_t size)
{
    uint64_t canonical = htobe64(checksum_of(block, size));

    memcpy(job->rest.at + job->rest.left, &canonical, sizeof canonical);
    job->rest.left += sizeof canonical;
}

/* An empty buffer ends a chunk. A block that lies in several buffers is joined at the start of ``scratch``. */
static void hash_all(struct job *job)
{
    size_t joined = 0;

    job->rest = (struct window){job->scratch + BLOCK_BYTES, 0};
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

/* Sends or receives some bytes, and returns how many. 0: the job has to end. */
static size_t move_some(struct job *job, char *at, size_t size)
{
    struct pollfd watched[] = {{job->socket, job->kind == JOB_SEND ? POLLOUT : POLLIN, 0}, {job->wake, POLLIN, 0}};

    while (!job->is_stopped && stream_now_ms() < job->until_ms) {
        ssize_t count = job->kind == JOB_SEND ? send(job->socket, at, size, MSG_DONTWAIT | MSG_NOSIGNAL)
                                              : recv(job->socket, at, size, MSG_DONTWAIT);

        if (count >= 0)
            return count;
        if (errno != EAGAIN && errno != EINTR)
            job->error = errno;
        if (job->error || poll(watched, 2, QUIET_MS) <= 0)
            break;
    }
    return 0;
}

/* These three return whether the job may go on with the next buffer. */
static bool move_all(struct job *job, struct window *bytes)
{
    for (size_t count; bytes->left && (count = move_some(job, bytes->at, bytes->left));)
        advance(bytes, count);
    return !bytes->left;
}

static bool send_encrypted(struct job *job, struct window *plain)
{
    while (plain->left) {
        struct window cipher = {job->scratch, CIPHER_BYTES_MAX(PORTION_BYTES)};

        if ((job->tls_failure = session_encrypt(job->session, plain, Py_MIN(plain->left, PORTION_BYTES), &cipher)))
            return false;
        job->rest = (struct window){job->scratch, cipher.at - job->scratch};
        if (!move_all(job, &job->rest))
            return false;
    }
    return true;
}

static bool receive_encrypted(struct job *job, struct window *plain)
{
    for (bool has_ended = false;;) {
        job->tls_failure = session_decrypt(job->session, &job->rest, plain, &has_ended);
        if (job->tls_failure || has_ended || !plain->left)
            return !plain->left;
        job->rest = (struct window){job->scratch, move_some(job, job->scratch, PORTION_BYTES)};
        if (!job->rest.left)
            return false;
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
                       (struct turn){&job->is_stopped, job->wake, QUIET_MS, job->until_ms});
    job->done_bytes -= parts.bytes;
}

static void move_buffers(struct job *job)
{
    bool goes_on = true;

    job->until_ms = stream_now_ms() + TURN_MS;
    if (job->channel) {
        move_over_channel(job);
        return;
    }
    for (Py_ssize_t i = 0; goes_on && i < job->count; i++) {
        struct window plain = {job->buffers[i].buf, job->buffers[i].len};

        if (!job->session)
            goes_on = move_all(job, &plain);
        else if (job->kind == JOB_SEND)
            goes_on = send_encrypted(job, &plain);
        else
            goes_on = receive_encrypted(job, &plain);
        job->done_bytes += job->buffers[i].len - plain.left;
    }
}

static void (*const run[])(struct job *) = {
    [JOB_HASH] = hash_all, [JOB_SEND] = move_buffers, [JOB_RECEIVE] = move_buffers, [JOB_GATHER] = gather};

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
    if (job->session)
        session_release(job->session);
    job->session = NULL;
    return true;
}

static void job_free(struct job *job)
{
    assert(!job->has_thread);
    assert(!job->session);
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
    job->scratch = malloc(kind == JOB_HASH ? BLOCK_BYTES + hashes_bytes : CIPHER_BYTES_MAX(PORTION_BYTES));
    job->rest.at = job->scratch;
    if (job->scratch)
        return job;
    job_free(job);
    return (void *)PyErr_NoMemory();
}

static PyObject *start(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *buffers, *owner, *capsule;
    struct session *session = NULL;
    int kind, socket, wake;
    struct job *job;

    if (!PyArg_ParseTuple(arguments, "iO!iOi", &kind, &PyTuple_Type, &buffers, &socket, &owner, &wake) ||
        (owner != Py_None && !channel_in(owner) && !as_session(owner, &session)))
        return NULL;
    if (kind < JOB_HASH || kind > JOB_GATHER || (kind == JOB_GATHER && !PyTuple_GET_SIZE(buffers)))
        return PyErr_Format(PyExc_ValueError, "there is no job of kind %d", kind);
    if (!(job = job_new(kind, buffers)))
        return NULL;
    capsule = PyCapsule_New(job, "job", drop);
    if (!capsule) {
        job_free(job);
        return NULL;
    }
    job->socket = socket;
    job->wake = wake;
    job->channel = channel_in(owner);
    job->session = session;
    if (session)
        session_hold(session);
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
        return Py_BuildValue("iys", 0, "", "the connection belongs to the parent process");
    return Py_BuildValue("ny#z", job->done_bytes, job->rest.at, job->rest.left,
                         job->error ? strerror(job->error) : job->tls_failure);
}

static PyMethodDef methods[] = {
    {"context", new_context, METH_VARARGS, NULL},
    {"session", new_session, METH_VARARGS, NULL},
    {"handshake", continue_handshake, METH_VARARGS, NULL},
    {"peer", verified_peer, METH_O, NULL},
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
    return records_prepare() ? PyModule_Create(&definition) : PyErr_NoMemory();
}
