/*
 * Encrypts and decrypts many records of a TLS session in one call, between buffers of Python (`Records` in tls_records.py).
 *
 * Python's ssl module takes a call for each record, and two more copies. Here the session's BIO is a window onto the caller's
 * buffer, and exists only for that call.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <openssl/err.h>
#include <openssl/ssl.h>

#include "transport/native/tls_sessions.h"

#define UNLOCKED_BYTES_MIN 8192 /* less work does not pay for handing the interpreter's lock on */

struct window {
    char *at;
    size_t readable, writable;
};

static BIO_METHOD *window_method;
static int window_type;

static int window_read(BIO *bio, char *buffer, size_t size, size_t *count)
{
    struct window *window = BIO_get_data(bio);

    BIO_clear_retry_flags(bio);
    if (!(*count = window ? Py_MIN(size, window->readable) : 0)) {
        BIO_set_retry_read(bio);
        return false;
    }
    memcpy(buffer, window->at, *count);
    window->at += *count;
    window->readable -= *count;
    return true;
}

static int window_write(BIO *bio, const char *bytes, size_t size, size_t *count)
{
    struct window *window = BIO_get_data(bio);

    BIO_clear_retry_flags(bio);
    if (!window || size > window->writable)
        return false;
    window->at = mempcpy(window->at, bytes, *count = size);
    window->writable -= size;
    return true;
}

static long window_control(BIO *Py_UNUSED(bio), int command, long Py_UNUSED(number), void *Py_UNUSED(pointer))
{
    return command == BIO_CTRL_FLUSH;
}

static void drop(PyObject *capsule)
{
    SSL_free(PyCapsule_GetPointer(capsule, "session"));
}

static PyObject *take(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    const char *binding;
    Py_ssize_t size;
    int is_server;
    SSL *session;
    BIO *bio;

    if (!PyArg_ParseTuple(arguments, "y#p", &binding, &size, &is_server))
        return NULL;
    if (!(bio = BIO_new(window_method)) || !(session = tls_sessions_take(binding, size, is_server))) {
        BIO_free(bio);
        Py_RETURN_NONE;
    }
    BIO_set_init(bio, true);
    SSL_set_bio(session, bio, bio);
    SSL_clear_mode(session, SSL_MODE_ENABLE_PARTIAL_WRITE);
    return PyCapsule_New(session, "session", drop);
}

/* A converter for "O&". */
static int as_session(PyObject *capsule, SSL **session)
{
    if (!(*session = PyCapsule_GetPointer(capsule, "session")))
        return false;
    if (SSL_get_rbio(*session) && BIO_method_type(SSL_get_rbio(*session)) == window_type)
        return true;
    PyErr_SetString(PyExc_ConnectionError, "a native stream has taken the session over");
    return false;
}

static PyThreadState *begin(SSL *session, struct window *window, size_t work_bytes)
{
    BIO_set_data(SSL_get_rbio(session), window);
    return work_bytes >= UNLOCKED_BYTES_MIN ? PyEval_SaveThread() : NULL;
}

/* Returns ``is_good``; if that is false, with an exception. */
static bool end(SSL *session, PyThreadState *unlocked, bool is_good)
{
    if (unlocked)
        PyEval_RestoreThread(unlocked);
    BIO_set_data(SSL_get_rbio(session), NULL);
    if (!is_good) {
        const char *reason = ERR_reason_error_string(ERR_peek_last_error());

        PyErr_SetString(PyExc_ConnectionError, reason ? reason : "TLS has failed");
        ERR_clear_error();
    }
    return is_good;
}

static PyObject *decrypt_records(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    size_t filled = 0, count;
    int error = SSL_ERROR_NONE;
    Py_buffer cipher, plain;
    PyThreadState *unlocked;
    PyObject *result = NULL;
    struct window window;
    SSL *session;

    if (!PyArg_ParseTuple(arguments, "O&y*w*", as_session, &session, &cipher, &plain))
        return NULL;
    window = (struct window){cipher.buf, .readable = cipher.len};
    unlocked = begin(session, &window, cipher.len);
    if (ERR_peek_error()) /* SSL_get_error() would report what other code has left */
        ERR_clear_error();
    while (!error && filled < (size_t)plain.len && (window.readable || SSL_pending(session))) {
        if (SSL_read_ex(session, (char *)plain.buf + filled, plain.len - filled, &count))
            filled += count;
        else
            error = SSL_get_error(session, 0);
    }
    if (end(session, unlocked, !error || error == SSL_ERROR_WANT_READ || error == SSL_ERROR_ZERO_RETURN))
        result = Py_BuildValue("nnN", cipher.len - window.readable, filled, PyBool_FromLong(error == SSL_ERROR_ZERO_RETURN));
    PyBuffer_Release(&cipher);
    PyBuffer_Release(&plain);
    return result;
}

static PyObject *encrypt_records(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *cipher;
    Py_buffer plain;
    SSL *session;

    if (!PyArg_ParseTuple(arguments, "O&y*", as_session, &session, &plain))
        return NULL;
    /* A record adds 22 bytes, and a peer may ask for records of 512. The rest is for a KeyUpdate. */
    if ((cipher = PyBytes_FromStringAndSize(NULL, plain.len + plain.len / 16 + 128))) {
        struct window window = {PyBytes_AS_STRING(cipher), .writable = PyBytes_GET_SIZE(cipher)};
        PyThreadState *unlocked = begin(session, &window, plain.len);

        if (end(session, unlocked, SSL_write_ex(session, plain.buf, plain.len, &(size_t){0})))
            _PyBytes_Resize(&cipher, PyBytes_GET_SIZE(cipher) - window.writable);
        else
            Py_CLEAR(cipher);
    }
    PyBuffer_Release(&plain);
    return cipher;
}

static PyMethodDef methods[] = {
    {"take", take, METH_VARARGS, NULL},
    {"decrypt", decrypt_records, METH_VARARGS, NULL},
    {"encrypt", encrypt_records, METH_VARARGS, NULL},
    {0},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_tls_records", .m_size = -1, .m_methods = methods};

PyMODINIT_FUNC PyInit__tls_records(void)
{
    window_type = BIO_get_new_index() | BIO_TYPE_SOURCE_SINK;
    if (!(window_method = BIO_meth_new(window_type, "shoalfs window")))
        return PyErr_NoMemory();
    BIO_meth_set_read_ex(window_method, window_read);
    BIO_meth_set_write_ex(window_method, window_write);
    BIO_meth_set_ctrl(window_method, window_control);
    tls_sessions_observe();
    return PyModule_Create(&definition);
}
