/*
 * Continues TLS sessions that Python's ssl module has established, with the same libssl (decision 48). Nothing here sees a
 * certificate or a key, and only public functions of OpenSSL are used.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <sys/types.h>

struct tls; /* SSL of openssl/ssl.h */

/* Use the OpenSSL that this shared library is linked with, and from now on note the sessions that this thread creates. False:
 * it lacks a function. */
bool tls_with(const char *library);

/* The session in whose handshake this side has sent that Finished message. From now on it goes over ``fd``, and Python must
 * not use it. NULL: there is none. For the thread of tls_with(), with the interpreter's lock: without it a session may be
 * half freed. */
struct tls *tls_take(const void *finished, size_t size, int fd);
void tls_release(struct tls *session);

/* As recv(2) and send(2) of a socket that does not block. One thread at a time. */
ssize_t tls_receive(struct tls *session, void *buffer, size_t size);
ssize_t tls_send(struct tls *session, const void *bytes, size_t size);
