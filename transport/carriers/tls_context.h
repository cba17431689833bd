/* Whom a TLS session trusts, and which certificate it shows. native/payloads.py documents what Python calls. */
#pragma once

#include <Python.h>
#include <openssl/ssl.h>
#include <stdbool.h>

/* Why this thread's last call of OpenSSL has failed. Clears the error queue. */
const char *tls_take_failure(void);

/* A session of the context in ``capsule``. ``server_name`` NULL: the accepting side. NULL: an exception is set. */
SSL *tls_context_open(PyObject *capsule, const char *server_name, bool checks_name);

PyObject *new_context(PyObject *module, PyObject *arguments);
