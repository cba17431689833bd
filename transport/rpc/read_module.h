/*
 * What the extensions with a read_server.h offer to Python alike: `Serving` in transport/native/serving.py.
 */
#pragma once

#include <Python.h>

#include "transport/rpc/read_server.h"

#define METHOD(name, flags) {#name, name, flags, NULL}

struct served {
    struct server *server;
    PyObject *connections;
};

/* Converters for "O&". */
int as_connection(PyObject *capsule, struct connection **connection);
int as_server(PyObject *capsule, struct served *served);

PyObject *from_timing(const struct timing *timing);
/* Returns `Started`. Takes the context over; if that is NULL, raises errno. */
PyObject *read_module_start(const struct read_service *service, void *context);
/* As PyModule_Create(), with the common functions added. */
PyObject *read_module_create(struct PyModuleDef *definition);
