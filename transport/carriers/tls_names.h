#pragma once

#include <Python.h>
#include <openssl/x509.h>

/* The result of `peer` in native/payloads.py. NULL: an exception is set. */
PyObject *describe_certificate(X509 *certificate);
