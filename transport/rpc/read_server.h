/*
 * The threads of one server that answer on its connections for reads only.
 *
 * Idle threads wait on one epoll for all connections. The thread that a connection wakes has it alone, until it has
 * answered one request. When the last idle thread takes work it starts another, up to a limit, and threads that stay
 * idle end.
 *
 * Python's thread calls these functions, of which only server_stop() waits. It alone frees a connection, after a thread
 * has marked that as ended.
 */
#pragma once

#include "transport/native/frame.h"
#include "transport/native/stream.h"
#include "transport/native/threads.h"
#include "transport/native/timing.h"

#define READ_THREADS 64 /* at most, unless a service allows more */
#define READ_METHODS_MAX 4

/* What has happened since Python last asked. */
struct connection_report {
    unsigned long long requests, expired, declined, malformed;
    struct timing timings[READ_METHODS_MAX];
    int error; /* not 0: it has ended, with that errno; EBADMSG: the peer has violated the protocol */
};

struct connection {
    struct stream *stream;
    atomic_bool is_busy;
    _Atomic int64_t on_peer_since_ms; /* a thread sends or receives; else 0 */
    struct mutex mutex; /* for the rest */
    bool is_unlimited; /* these three are for a service that checks each request */
    void *access;
    void (*free_access)(void *access);
    struct connection_report report;
};

/* A request, and what the service makes of it. */
struct exchange {
    struct connection *connection;
    struct frame frame;
    const unsigned char *control;
    int method; /* its place in ``timings``; stays -1 if the request does not decode */
    struct iovec *parts; /* the whole frame of the reply */
    size_t count, payload_bytes;
};

struct read_service {
    const char *thread_name;
    size_t memory_bytes; /* for each thread: zeros at first, at the start of a page; only used pages count */
    /* Returns 0, or the wire code of an error. */
    int (*answer)(void *context, void *memory, struct exchange *exchange);
    void (*free_context)(void *context);
};

struct server;

/* Sets ``ended_fd`` to an eventfd(2) that is signalled when a connection has ended. NULL, with errno. It takes
 * the context over in any case. */
struct server *server_new(const struct read_service *service, void *context, int *ended_fd);
void *server_context(const struct server *server);
/* Interrupt all connections first. True: the threads have ended, and the server is freed. False: some hang in a disk,
 * and so neither the server nor its connections may ever be freed. */
bool server_stop(struct server *server);

/* So many beyond READ_THREADS. */
void server_allow_threads(struct server *server, size_t more);
/* Begins to serve it. If that fails, it has ended. */
void server_add(struct server *server, struct connection *connection);
/* Whether a request that comes now has to wait for a thread. */
bool server_is_exhausted(struct server *server);
