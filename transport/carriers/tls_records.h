/* TLS sessions between buffers. native/payloads.py documents the functions that Python calls. */
#pragma once

#include <Python.h>
#include <stdbool.h>

#include "transport/native/window.h"

/* A record adds 22 bytes, and a peer may ask for records of 512. The rest is for a KeyUpdate. */
#define CIPHER_BYTES_MAX(plain_bytes) ((plain_bytes) + (plain_bytes) / 16 + 128)

struct session;

bool records_prepare(void);
/* A converter for "O&". */
int as_session(PyObject *capsule, struct session **session);
/* Around a use without the interpreter's lock, during which the session must neither move nor be freed. */
void session_hold(struct session *session);
void session_release(struct session *session);
/* One thread may encrypt while another decrypts. Both advance the windows, and return why TLS has failed, or NULL. */
const char *session_encrypt(struct session *session, struct window *plain, size_t size, struct window *cipher);
const char *session_decrypt(struct session *session, struct window *cipher, struct window *plain, bool *has_ended);

PyObject *new_session(PyObject *module, PyObject *arguments);
PyObject *continue_handshake(PyObject *module, PyObject *arguments);
PyObject *verified_peer(PyObject *module, PyObject *capsule);
PyObject *decrypt_records(PyObject *module, PyObject *arguments);
PyObject *encrypt_records(PyObject *module, PyObject *arguments);
