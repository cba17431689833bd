/*
 * Does the handshake of a TLS session, and encrypts and decrypts many records in one call, between buffers of Python.
 * The session's BIO is a window onto the caller's buffer, which is open only during that call.
 */
#include "tls_records.h"

#include <openssl/err.h>

#include "tls_context.h"
#include "tls_names.h"
#include "transport/native/threads.h"
#include "transport/native/tls_session.h"

#define UNLOCKED_BYTES_MIN 8192 /* less work does not pay for handing the interpreter's lock on */

struct session {
    struct tls_session tls; /* first: other extensions see this part of the capsule */
    bool is_established;
    struct mutex lock; /* held for one call, which waits for nothing */
    /* Held while waiting for ``lock``, or a job would take that again and again before the event loop wakes. */
    struct mutex next;
    /* Of the call that holds the lock: */
    struct window *readable, *writable;
};

static BIO_METHOD *window_method; /* constant once the module is loaded */

static struct session *session_of(BIO *bio)
{
    struct session *session = BIO_get_data(bio);

    assert_held(&session->lock);
    return session;
}

static int window_read(BIO *bio, char *buffer, size_t size, size_t *count)
{
    struct window *window = session_of(bio)->readable;

    BIO_clear_retry_flags(bio);
    *count = window ? Py_MIN(size, window->left) : 0;
    if (!*count) {
        BIO_set_retry_read(bio);
        return false;
    }
    memcpy(buffer, window->at, *count);
    advance(window, *count);
    return true;
}

static int window_write(BIO *bio, const char *bytes, size_t size, size_t *count)
{
    struct window *window = session_of(bio)->writable;

    BIO_clear_retry_flags(bio);
    if (!window || size > window->left)
        return false;
    memcpy(window->at, bytes, size);
    *count = size;
    advance(window, size);
    return true;
}

static long window_control(BIO *Py_UNUSED(bio), int command, long Py_UNUSED(number), void *Py_UNUSED(pointer))
{
    return command == BIO_CTRL_FLUSH;
}

bool records_prepare(void)
{
    window_method = BIO_meth_new(BIO_TYPE_SOURCE_SINK, "shoalfs window");
    if (!window_method)
        return false;
    BIO_meth_set_read_ex(window_method, window_read);
    BIO_meth_set_write_ex(window_method, window_write);
    BIO_meth_set_ctrl(window_method, window_control);
    return true;
}

static void begin(struct session *session)
{
    if (ERR_peek_error()) /* SSL_get_error() would report what other code has left */
        ERR_clear_error();
    mutex_lock(&session->next);
    mutex_lock(&session->lock);
    mutex_unlock(&session->next);
}

static const char *end(struct session *session, bool is_good)
{
    assert_held(&session->lock);
    session->readable = NULL;
    session->writable = NULL;
    mutex_unlock(&session->lock);
    return is_good ? NULL : tls_take_failure();
}

const char *session_encrypt(struct session *session, struct window *plain, size_t size, struct window *cipher)
{
    bool is_good;

    begin(session);
    session->writable = cipher;
    is_good = tls_session_write(&session->tls, plain->at, size);
    advance(plain, size);
    return end(session, is_good);
}

const char *session_decrypt(struct session *session, struct window *cipher, struct window *plain, bool *has_ended)
{
    int error = SSL_ERROR_NONE;

    begin(session);
    session->readable = cipher;
    for (size_t count; !error && plain->left && (cipher->left || SSL_pending(session->tls.ssl));) {
        if (SSL_read_ex(session->tls.ssl, plain->at, plain->left, &count))
            advance(plain, count);
        else
            error = SSL_get_error(session->tls.ssl, 0);
    }
    *has_ended = SSL_get_shutdown(session->tls.ssl) & SSL_RECEIVED_SHUTDOWN;
    return end(session, !error || error == SSL_ERROR_WANT_READ || error == SSL_ERROR_ZERO_RETURN);
}

/* --- for Python --- */

void session_hold(struct session *session)
{
    assert(PyGILState_Check());
    session->tls.users++;
}

void session_release(struct session *session)
{
    assert(PyGILState_Check());
    assert(session->tls.users > 0);
    session->tls.users--;
}

static void session_free(struct session *session)
{
    assert(!session->tls.users);
    SSL_free(session->tls.ssl);
    mutex_destroy(&session->lock);
    mutex_destroy(&session->next);
    free(session);
}

static void drop(PyObject *capsule)
{
    session_free(PyCapsule_GetPointer(capsule, TLS_SESSION_CAPSULE));
}

/* The handshake writes to memory that grows: its size depends on the chain of certificates. */
static bool attach_bios(struct session *session)
{
    BIO *window = BIO_new(window_method);
    BIO *output = BIO_new(BIO_s_mem());

    if (!window || !output) {
        BIO_free(window);
        BIO_free(output);
        PyErr_NoMemory();
        return false;
    }
    BIO_set_data(window, session);
    BIO_set_init(window, true);
    SSL_set_bio(session->tls.ssl, window, output);
    return true;
}

PyObject *new_session(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *context, *capsule = NULL;
    unsigned long long key_bytes_max;
    struct session *session;
    const char *server_name;
    int checks_name;

    if (!PyArg_ParseTuple(arguments, "OzpK", &context, &server_name, &checks_name, &key_bytes_max))
        return NULL;
    session = calloc(1, sizeof *session);
    if (!session)
        return PyErr_NoMemory();
    mutex_init(&session->lock);
    mutex_init(&session->next);
    session->tls.key_bytes_max = key_bytes_max;
    session->tls.ssl = tls_context_open(context, server_name, checks_name);
    if (session->tls.ssl && attach_bios(session))
        capsule = PyCapsule_New(session, TLS_SESSION_CAPSULE, drop);
    if (!capsule)
        session_free(session);
    return capsule;
}

/* NULL: an exception is set. */
static struct session *session_in(PyObject *capsule, bool is_established)
{
    struct tls_session *tls;

    if (!as_tls_session(capsule, &tls))
        return NULL;
    if (tls && ((struct session *)tls)->is_established == is_established)
        return (struct session *)tls;
    PyErr_Format(PyExc_ConnectionError, "the TLS handshake is %s", is_established ? "not complete" : "over");
    return NULL;
}

int as_session(PyObject *capsule, struct session **session)
{
    *session = session_in(capsule, true);
    return *session != NULL;
}

static PyThreadState *unlock_for(struct session *session, size_t work_bytes)
{
    session_hold(session);
    return work_bytes >= UNLOCKED_BYTES_MIN ? PyEval_SaveThread() : NULL;
}

/* False: an exception is set. */
static bool relock(struct session *session, PyThreadState *unlocked, const char *failure)
{
    if (unlocked)
        PyEval_RestoreThread(unlocked);
    session_release(session);
    if (failure)
        PyErr_SetString(PyExc_ConnectionError, failure);
    return !failure;
}

/* `Step` of tls_session.py, with the output so far. */
static PyObject *take_step(struct session *session, size_t used_bytes, const char *failure)
{
    SSL *ssl = session->tls.ssl;
    long code = failure && SSL_get_verify_mode(ssl) != SSL_VERIFY_NONE ? SSL_get_verify_result(ssl) : X509_V_OK;
    char *output;
    Py_ssize_t size = BIO_get_mem_data(SSL_get_wbio(ssl), &output);
    PyObject *step = Py_BuildValue("ny#Nzl", (Py_ssize_t)used_bytes, size ? output : "", size,
                                   PyBool_FromLong(session->is_established),
                                   code == X509_V_OK ? failure : X509_verify_cert_error_string(code), code);

    if (session->is_established) {
        BIO_up_ref(SSL_get_rbio(ssl));
        SSL_set0_wbio(ssl, SSL_get_rbio(ssl));
    } else {
        (void)BIO_reset(SSL_get_wbio(ssl));
    }
    return step;
}

PyObject *continue_handshake(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    PyObject *capsule, *step = NULL;
    struct session *session;
    Py_buffer cipher;

    if (!PyArg_ParseTuple(arguments, "Oy*", &capsule, &cipher))
        return NULL;
    session = session_in(capsule, false);
    if (session) {
        struct window from = {cipher.buf, cipher.len};
        PyThreadState *unlocked = unlock_for(session, SIZE_MAX);
        const char *failure;
        int error;

        begin(session);
        session->readable = &from;
        error = SSL_get_error(session->tls.ssl, SSL_do_handshake(session->tls.ssl));
        failure = end(session, error == SSL_ERROR_NONE || error == SSL_ERROR_WANT_READ);
        relock(session, unlocked, NULL);
        session->is_established = error == SSL_ERROR_NONE;
        step = take_step(session, cipher.len - from.left, failure);
    }
    PyBuffer_Release(&cipher);
    return step;
}

PyObject *verified_peer(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct session *session = session_in(capsule, true);
    PyObject *description;
    X509 *certificate;

    if (!session)
        return NULL;
    assert(!session->tls.users);
    if (SSL_get_verify_mode(session->tls.ssl) == SSL_VERIFY_NONE)
        Py_RETURN_NONE;
    certificate = SSL_get_peer_certificate(session->tls.ssl);
    if (!certificate)
        return PyErr_Format(PyExc_ValueError, "there is none");
    description = describe_certificate(certificate);
    X509_free(certificate);
    ERR_clear_error();
    return description;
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
    unlocked = unlock_for(session, cipher.len);
    if (relock(session, unlocked, session_decrypt(session, &from, &to, &has_ended)))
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
        PyThreadState *unlocked = unlock_for(session, plain.len);

        if (relock(session, unlocked, session_encrypt(session, &from, plain.len, &to)))
            _PyBytes_Resize(&cipher, to.at - PyBytes_AS_STRING(cipher));
        else
            Py_CLEAR(cipher);
    }
    PyBuffer_Release(&plain);
    return cipher;
}
