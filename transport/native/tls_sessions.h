/*
 * Finds the TLS sessions that Python's ssl module has established, with public functions of OpenSSL only (decision 48).
 * Nothing here sees a certificate or a key. If Python uses another copy of OpenSSL than this code, none is ever found.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

struct ssl_st;

/* From now on note each session that is created. Call it when the extension is loaded. */
void tls_sessions_observe(void);

/* A new reference to the session that this thread has created, and whose channel binding "tls-unique" this is. NULL:
 * there is none, or it was taken before. Call it with the interpreter's lock: without it a session may be half freed.
 */
struct ssl_st *tls_sessions_take(const void *binding, size_t size, bool is_server);
