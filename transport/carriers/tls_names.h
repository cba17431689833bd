#pragma once

#include <Python.h>
#include <openssl/x509.h>

/* The result of `peer` in native/payloads.py. NULL: an exception is set. */
PyObject *describe_certificate(X509 *certificate);

/* `certificate_terms` in native/payloads.py. */
PyObject *certificate_terms(PyObject *module, PyObject *arguments);
