/*
 * Encrypts and decrypts many records of a TLS session in one call, between buffers of Python.
 *
 * Python's ssl module takes a call for each record, and two more copies. Here the session's BIO is a window onto the
 * caller's buffer, and exists only for that call.
 */
#include "payloads.h"

#include <openssl/err.h>
#include <openssl/ssl.h>
#include <pthread.h>

#include "transport/native/tls_sessions.h"

#define UNLOCKED_BYTES_MIN 8192 /* less work does not pay for handing the interpreter's lock on */

struct session {
    SSL *tls;
    pthread_mutex_t lock; /* held for one call, which waits for nothing */
    pthread_mutex_t
        next; /* held while waiting for that, or a job would take it again and again before the event loop wakes */
    struct window *readable, *writable; /* of that call */
};

static BIO_METHOD *window_method;
static int window_type;

static int window_read(BIO *bio, char *buffer, size_t size, size_t *count)
{
    struct window *window = ((struct session *)BIO_get_data(bio))->readable;

    BIO_clear_retry_flags(bio);
    if (!(*count = window ? Py_MIN(size, window->left) : 0)) {
        BIO_set_retry_read(bio);
        return false;
    }
    memcpy(buffer, window->at, *count);
    advance(window, *count);
    return true;
}

static int window_write(BIO *bio, const char *bytes, size_t size, size_t *count)
{
    struct window *window = ((struct session *)BIO_get_data(bio))->writable;

    BIO_clear_retry_flags(bio);
    if (!window || size > window->left)
        return false;
    memcpy(window->at, bytes, *count = size);
    advance(window, size);
    return true;
}

static long window_control(BIO *Py_UNUSED(bio), int command, long Py_UNUSED(number), void *Py_UNUSED(pointer))
{
    return command == BIO_CTRL_FLUSH;
}

bool records_prepare(void)
{
    window_type = BIO_get_new_index() | BIO_TYPE_SOURCE_SINK;
    if (!(window_method = BIO_meth_new(window_type, "shoalfs window")))
        return false;
    BIO_meth_set_read_ex(window_method, window_read);
    BIO_meth_set_write_ex(window_method, window_write);
    BIO_meth_set_ctrl(window_method, window_control);
    tls_sessions_observe();
    return true;
}

static void begin(struct session *session)
{
    if (ERR_peek_error()) /* SSL_get_error() would report what other code has left */
        ERR_clear_error();
    pthread_mutex_lock(&session->next);
    pthread_mutex_lock(&session->lock);
    pthread_mutex_unlock(&session->next);
}

static const char *end(struct session *session, bool is_good)
{
    const char *reason;

    session->readable = session->writable = NULL;
    pthread_mutex_unlock(&session->lock);
    if (is_good)
        return NULL;
    reason = ERR_reason_error_string(ERR_peek_last_error());
    ERR_clear_error();
    return reason ? reason : "TLS has failed";
}

const char *session_encrypt(struct session *session, struct window *plain, size_t size, struct window *cipher)
{
    bool is_good;

    begin(session);
    session->writable = cipher;
    is_good = SSL_write_ex(session->tls, plain->at, size, &(size_t){0});
    advance(plain, size);
    return end(session, is_good);
}

const char *session_decrypt(struct session *session, struct window *cipher, struct window *plain, bool *has_ended)
{
    int error = SSL_ERROR_NONE;

    begin(session);
    session->readable = cipher;
    for (size_t count; !error && plain->left && (cipher->left || SSL_pending(session->tls));) {
        if (SSL_read_ex(session->tls, plain->at, plain->left, &count))
            advance(plain, count);
        else
            error = SSL_get_error(session->tls, 0);
    }
    *has_ended = SSL_get_shutdown(session->tls) & SSL_RECEIVED_SHUTDOWN;
    return end(session, !error || error == SSL_ERROR_WANT_READ || error == SSL_ERROR_ZERO_RETURN);
}

/* --- for Python --- */

static bool has_window(const struct session *session)
{
    return SSL_get_rbio(session->tls) && BIO_method_type(SSL_get_rbio(session->tls)) == window_type;
}

static void drop(PyObject *capsule)
{
    struct session *session = PyCapsule_GetPointer(capsule, "session");

    if (has_window(session))
        SSL_set_bio(session->tls, NULL, NULL); /* Python's reference to it may last longer */
    SSL_free(session->tls);
    free(session);
}

PyObject *take_session(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct session *session;
    const char *binding;
    Py_ssize_t size;
    int is_server;
    BIO *bio;

    if (!PyArg_ParseTuple(arguments, "y#p", &binding, &size, &is_server))
        return NULL;
    session = calloc(1, sizeof *session);
    if (!(bio = BIO_new(window_method)) || !session || !(session->tls = tls_sessions_take(binding, size, is_server))) {
        BIO_free(bio);
        free(session);
        Py_RETURN_NONE;
    }
    pthread_mutex_init(&session->lock, NULL);
    pthread_mutex_init(&session->next, NULL);
    BIO_set_data(bio, session);
    BIO_set_init(bio, true);
    SSL_set_bio(session->tls, bio, bio);
    SSL_clear_mode(session->tls, SSL_MODE_ENABLE_PARTIAL_WRITE);
    return PyCapsule_New(session, "session", drop);
}

int as_session(PyObject *capsule, struct session **session)
{
    if (!(*session = PyCapsule_GetPointer(capsule, "session")))
        return false;
    if (has_window(*session))
        return true;
    PyErr_SetString(PyExc_ConnectionError, "a native stream has taken the session over");
    return false;
}

static PyThreadState *unlock_for(size_t work_bytes)
{
    return work_bytes >= UNLOCKED_BYTES_MIN ? PyEval_SaveThread() : NULL;
}

/* False: an exception is set. */
static bool relock(PyThreadState *unlocked, const char *failure)
{
    if (unlocked)
        PyEval_RestoreThread(unlocked);
    if (failure)
        PyErr_SetString(PyExc_ConnectionError, failure);
    return !failure;
}

PyObject *decrypt_records(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct session *session;
    Py_buffer cipher, plain;
    PyThreadState *unlocked;
    PyObject *result = NULL;
    struct window from, to;
    bool has_ended;

    if (!PyArg_ParseTuple(arguments, "O&y*w*", as_session, &session, &cipher, &plain))
        return NULL;
    from = (struct window){cipher.buf, cipher.len};
    to = (struct window){plain.buf, plain.len};
    unlocked = unlock_for(cipher.len);
    if (relock(unlocked, session_decrypt(session, &from, &to, &has_ended)))
        result = Py_BuildValue("nnN", cipher.len - from.left, plain.len - to.left, PyBool_FromLong(has_ended));
    PyBuffer_Release(&cipher);
    PyBuffer_Release(&plain);
    return result;
}

PyObject *encrypt_records(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct session *session;
    PyObject *cipher;
    Py_buffer plain;

    if (!PyArg_ParseTuple(arguments, "O&y*", as_session, &session, &plain))
        return NULL;
    if ((cipher = PyBytes_FromStringAndSize(NULL, CIPHER_BYTES_MAX(plain.len)))) {
        struct window from = {plain.buf, plain.len}, to = {PyBytes_AS_STRING(cipher), PyBytes_GET_SIZE(cipher)};
        PyThreadState *unlocked = unlock_for(plain.len);

        if (relock(unlocked, session_encrypt(session, &from, plain.len, &to)))
            _PyBytes_Resize(&cipher, PyBytes_GET_SIZE(cipher) - to.left);
        else
            Py_CLEAR(cipher);
    }
    PyBuffer_Release(&plain);
    return cipher;
}
