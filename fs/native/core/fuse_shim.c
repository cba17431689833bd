/*
 * Sits in front of libfuse, for the requests that pyfuse3 has no handlers for and the fields that it does not expose.
 *
 * The extension is loaded with RTLD_GLOBAL before pyfuse3, so pyfuse3's calls of fuse_session_process_buf() arrive here
 * first. A request with a handler in the table of requests (requests.h) is answered here if possible. A request whose
 * opcode Python has registered with install() goes to a Python function as raw bytes, and is answered with reply(). All
 * others go to libfuse unchanged. From INIT on (handshake.h) the extension receives the requests (serve.h) itself.
 *
 * It uses only what is the same in all releases of libfuse from 3.10 on, so that one source serves all distributions.
 *
 * As in pyfuse3, a process has one session and one thread of Python that serves it. A request's buffer is valid until
 * fuse_session_process_buf() returns, so whatever outlives that is copied. Every length that the kernel sends is
 * checked against the number of bytes received.
 *
 * Messages: linux/fuse.h. Interposition: dlsym(3), RTLD_NEXT.
 */
#include <Python.h>

#include <dlfcn.h>
#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "cache/dirents.h"
#include "cache/entries.h"
#include "cache/expiring.h"
#include "cache/given.h"
#include "cache/invalidate.h"
#include "cache/known.h"
#include "cache/loaded.h"
#include "cache/loaded_replies.h"
#include "cache/misses.h"
#include "cache/names.h"
#include "cache/offers.h"
#include "cache/opens.h"
#include "cache/reader_links.h"
#include "cache/shared.h"
#include "cache/unloaded.h"
#include "core/askers.h"
#include "core/caps.h"
#include "core/current.h"
#include "core/handshake.h"
#include "core/lifetime.h"
#include "core/load.h"
#include "core/receivers.h"
#include "core/reply.h"
#include "core/requests.h"
#include "core/serve.h"
#include "core/session.h"
#include "core/trace.h"
#include "create/buffered_handover.h"
#include "create/creates.h"
#include "read/reads.h"
#include "write/gathering.h"

#define OPCODES 128

#define NEXT_REQUEST_S 100e-6 /* a program that walks a tree without a pause sends its next request sooner */

#define BEFORE_DATA 4096 /* room for the headers of a WRITE, as libfuse has it */
#define WRITE_MAX_LEAST (128 * 1024) /* with less, another request could be longer than a WRITE */

typedef int (*receive_function)(struct fuse_session *, struct fuse_buf *);

/* The extension's only variable state. It is static because the calls that libfuse would get carry no context. */
static struct {
    struct session session;
    process_function process; /* libfuse's own */
    receive_function receive;
    PyObject *take; /* owned; NULL: no request goes to Python as raw bytes */
    bool taken[OPCODES];
    struct handshake terms;

    struct current last;
} shim;

/* Handles INIT. False: the extension intercepts nothing in this session. The GIL is held. */
static bool begin_session(struct session *session, struct fuse_session *fuse, const struct fuse_buf *buffer)
{
    if (!shake_hands(&shim.terms, shim.process, fuse, buffer)) {
        PyErr_SetFromErrno(PyExc_OSError);
        PyErr_WriteUnraisable(shim.take);
        return false;
    }
    session->device.fd = fuse_session_fd(fuse);
    if (shim.terms.write_max >= WRITE_MAX_LEAST)
        serve_begin(session, shim.terms.write_max + BEFORE_DATA);
    return true;
}

static bool is_taken(const struct fuse_in_header *header)
{
    return header->opcode < OPCODES && shim.taken[header->opcode] && shim.take && shim.session.device.fd >= 0;
}

static PyObject *fields_of(const struct fuse_in_header *header, const void *body, size_t size)
{
    return Py_BuildValue("IKKIIIy#", header->opcode, (unsigned long long)header->unique,
                         (unsigned long long)header->nodeid, header->uid, header->gid, header->pid, (const char *)body,
                         (Py_ssize_t)size);
}

/* Offers the request to Python. True: reply() will answer it, or it was answered here. The GIL is held. */
static bool offer(const struct fuse_in_header *header, const void *body, size_t size)
{
    PyObject *answer = PyObject_CallFunction(shim.take, "N", fields_of(header, body, size)); /* a tuple is unpacked */
    int taken = answer ? PyObject_IsTrue(answer) : -1;

    Py_XDECREF(answer);
    if (taken >= 0)
        return taken;
    PyErr_WriteUnraisable(shim.take);
    send_reply(&shim.session.device, header->unique, EIO, NULL, 0);
    return true;
}

/* Answers the request, or offers it to Python, which first takes over what it concerns. False: it is for libfuse. */
static bool dispatch(struct session *session, struct request *request, const void *message)
{
    journal_catch_up(&session->creates.journal, request);
    if (session->device.fd >= 0 && !serve_has_declined(session, message) &&
        (answer_concurrently(session, request) || answer_for_new_files(session, request, false)))
        return true;
    hand_over_concerned(session, request);
    if (session->device.fd >= 0 && gathering_ask(&session->gathering, request) && answer_concurrently(session, request))
        return true;
    gathering_interrupt(&session->gathering, request);
    return is_taken(&request->header) && offer(&request->header, request->body, request->size);
}

/* Overrides libfuse's function of this name. */
__attribute__((visibility("default"))) void fuse_session_process_buf(struct fuse_session *fuse,
                                                                     const struct fuse_buf *buffer)
{
    struct session *session = &shim.session;
    struct request request;
    PyGILState_STATE lock = PyGILState_Ensure();
    bool done = false;

    shim.last.header.len = 0;
    /* A request that is still in a pipe is a large write, which libfuse handles. */
    if (!(buffer->flags & FUSE_BUF_IS_FD) && request_parse(session, &request, buffer->mem, buffer->size)) {
        current_set(&shim.last, &request.header, request.body, request.size);
        if (request.header.opcode == FUSE_INIT)
            done = begin_session(session, fuse, buffer);
        else
            done = dispatch(session, &request, buffer->mem);
    }
    PyGILState_Release(lock);
    if (!done)
        shim.process(fuse, buffer);
    /* The buffer is the caller's own, which it gives to fuse_session_receive_buf() next. */
    serve_take_back(session, (void **)&buffer->mem);
}

/*
 * Overrides libfuse's function of this name, too.
 *
 * A request that poll(2) saw may be gone when it is read: the program was killed, or its interrupt came too late. The
 * descriptor is non-blocking, or the whole process would stall until the next request. pyfuse3 takes EINTR, and not
 * EAGAIN, to mean that there was no request.
 */
__attribute__((visibility("default"))) int fuse_session_receive_buf(struct fuse_session *fuse, struct fuse_buf *buffer)
{
    struct session *session = &shim.session;
    ssize_t count;

    if (!serve_is_able(&session->serving) || fuse_session_fd(fuse) != session->device.fd) {
        int received = shim.receive(fuse, buffer);
        return received == -EAGAIN ? -EINTR : received;
    }
    count = serve_receive(session, &buffer->mem);
    if (count > 0) {
        buffer->size = (size_t)count;
        buffer->flags = 0;
    }
    return (int)count;
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *install(PyObject *Py_UNUSED(self), PyObject *args)
{
    PyObject *take;
    Py_buffer opcodes;
    unsigned long long flags;
    unsigned short background;
    bool taken[OPCODES] = {false};

    if (!PyArg_ParseTuple(args, "Oy*KH", &take, &opcodes, &flags, &background))
        return NULL;
    for (Py_ssize_t i = 0; i < opcodes.len; i++) {
        unsigned char opcode = ((const unsigned char *)opcodes.buf)[i];
        if (opcode >= OPCODES) {
            PyBuffer_Release(&opcodes);
            return PyErr_Format(PyExc_ValueError, "there is no operation %d", opcode);
        }
        taken[opcode] = true;
    }
    PyBuffer_Release(&opcodes);
    Py_INCREF(take);
    Py_XSETREF(shim.take, take);
    memcpy(shim.taken, taken, sizeof taken);
    shim.terms.wanted = flags;
    shim.terms.background = background;
    Py_RETURN_NONE;
}

static PyObject *detach(PyObject *module, PyObject *Py_UNUSED(args))
{
    session_end(session_of(module));
    shim.terms.granted = 0;
    shim.last.header.len = 0;
    Py_CLEAR(shim.take);
    Py_RETURN_NONE;
}

static PyObject *reply(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned long long unique;
    int error, failure;
    Py_buffer body;

    if (!PyArg_ParseTuple(args, "Kiy*", &unique, &error, &body))
        return NULL;
    failure = send_reply(&session->device, unique, error, body.buf, (size_t)body.len);
    PyBuffer_Release(&body);
    if (!failure)
        Py_RETURN_TRUE;
    if (failure == ENOENT)
        Py_RETURN_FALSE;
    errno = failure;
    return PyErr_SetFromErrno(PyExc_OSError);
}

static PyObject *current(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return current_fields(&shim.last);
}

static PyObject *save(PyObject *Py_UNUSED(self), PyObject *Py_UNUSED(args))
{
    return current_save(&shim.last);
}

static PyObject *resume(PyObject *Py_UNUSED(self), PyObject *args)
{
    return current_resume(&shim.last, args);
}

static PyObject *granted(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct session *session = session_of(module);

    if (session->device.fd < 0)
        Py_RETURN_NONE;
    return PyLong_FromUnsignedLongLong(shim.terms.granted);
}

static PyObject *serve(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    int limit;

    if (!PyArg_ParseTuple(args, "i", &limit))
        return NULL;
    return PyLong_FromLong(serve_some(session, limit));
}

static PyObject *linger(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    int events;
    double timeout_s;
    bool is_there;

    if (!PyArg_ParseTuple(args, "id", &events, &timeout_s))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    is_there = serve_linger(session, events, timeout_s);
    Py_END_ALLOW_THREADS
    return PyBool_FromLong(is_there);
}

static PyObject *reply_and_peek(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    const struct fuse_in_header *next;
    unsigned long long unique, node, unlinked_ns;
    const char *body;
    Py_ssize_t length;
    size_t size;

    if (!PyArg_ParseTuple(args, "Ky#KK", &unique, &body, &length, &node, &unlinked_ns))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    if (unlinked_ns)
        inode_count_entry(&session->records, node, -1, unlinked_ns);
    if (node)
        notify_attributes(&session->device, node);
    send_reply(&session->device, unique, 0, body, (size_t)length);
    next = serve_next(session, unique, NEXT_REQUEST_S, &size);
    Py_END_ALLOW_THREADS
    if (!next || !is_taken(next) || size > BEFORE_DATA || session->creates.files.count ||
        session->gathering.permit_count || lease_now_s() >= session->leases.until_s)
        Py_RETURN_NONE;
    return fields_of(next, next + 1, size);
}

static PyObject *use_threads(PyObject *module, PyObject *args)
{
    struct session *session = session_of(module);
    unsigned count, score = SCORE_TO_BEGIN;

    if (!PyArg_ParseTuple(args, "I|I", &count, &score))
        return NULL;
    if (session->serving.memory)
        receivers_begin(session, count, (int)score);
    Py_RETURN_NONE;
}

static PyObject *pause_threads(PyObject *module, PyObject *Py_UNUSED(args))
{
    receivers_pause(session_of(module));
    Py_RETURN_NONE;
}

static PyMethodDef methods[] = {
    {"pause_threads", pause_threads, METH_NOARGS, NULL},
    {"use_threads", use_threads, METH_VARARGS, NULL},
    {"install", install, METH_VARARGS, NULL},
    {"detach", detach, METH_NOARGS, NULL},
    {"reply", reply, METH_VARARGS, NULL},
    {"reply_and_peek", reply_and_peek, METH_VARARGS, NULL},
    {"current", current, METH_NOARGS, NULL},
    {"save", save, METH_NOARGS, NULL},
    {"resume", resume, METH_VARARGS, NULL},
    {"granted", granted, METH_NOARGS, NULL},
    {"serve", serve, METH_VARARGS, NULL},
    {"linger", linger, METH_VARARGS, NULL},
    {0},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_fuse_shim",
    .m_size = sizeof(struct session *),
    .m_methods = methods,
};

/* A second import, as under another name, gets the same session. */
PyMODINIT_FUNC PyInit__fuse_shim(void)
{
    PyMethodDef *parts[] = {
        askers_methods,
        dirents_methods,
        entries_methods,
        invalidate_methods,
        loaded_methods,
        loaded_replies_methods,
        buffered_handover_methods,
        journal_methods,
        creates_methods,
        bursts_methods,
        names_methods,
        offers_methods,
        opens_methods,
        reads_methods,
        trace_methods,
        unloaded_methods,
        expiring_methods,
        given_methods,
        gathering_methods,
        known_methods,
        misses_methods,
        reader_links_methods,
        shared_methods,
        load_methods,
        caps_methods,
    };
    PyObject *module;

    if (!shim.process)
        session_init(&shim.session);
    shim.process = (process_function)dlsym(RTLD_NEXT, "fuse_session_process_buf");
    shim.receive = (receive_function)dlsym(RTLD_NEXT, "fuse_session_receive_buf");
    if (!shim.process || !shim.receive) {
        PyErr_SetString(PyExc_ImportError, "libfuse has no fuse_session_process_buf or fuse_session_receive_buf");
        return NULL;
    }
    module = PyModule_Create(&definition);
    if (module)
        *(struct session **)PyModule_GetState(module) = &shim.session;
    for (size_t i = 0; module && i < sizeof parts / sizeof *parts; i++)
        if (PyModule_AddFunctions(module, parts[i]))
            Py_CLEAR(module);
    return module;
}
