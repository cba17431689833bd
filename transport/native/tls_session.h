/*
 * A TLS session, as the extensions pass it to each other. transport/carriers/tls_records.c creates it and does the
 * handshake. Python holds it as a capsule, out of which stream_adopt() may move it.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define TLS_SESSION_CAPSULE "shoalfs TLS session"

struct tls_session {
    struct ssl_st *ssl; /* NULL after it has moved to a stream */
    uint64_t key_bytes; /* sent with the current key; a short record counts as a full one */
    uint64_t key_bytes_max;
    unsigned users; /* calls and jobs that run without the interpreter's lock, which guards this number */
};

/* Encrypts all bytes into the session's BIO, with a new key if the current one has reached its limit. False: OpenSSL's
 * error queue has the reason. */
bool tls_session_write(struct tls_session *session, const void *bytes, size_t size);

#ifdef Py_PYTHON_H
/* A converter for "O&". None, which is a connection without TLS, gives NULL. */
static inline int as_tls_session(PyObject *capsule, struct tls_session **session)
{
    *session = NULL;
    if (capsule == Py_None)
        return true;
    *session = PyCapsule_GetPointer(capsule, TLS_SESSION_CAPSULE);
    if (!*session)
        return false;
    if (!(*session)->ssl) {
        PyErr_SetString(PyExc_ConnectionError, "the TLS session has moved to a native stream");
        return false;
    }
    return true;
}
#endif
