/*
 * The threads of one chunkserver, and the connections that they serve.
 *
 * Idle threads wait on one epoll for all connections. The thread that a connection wakes has it alone, until it has
 * answered one request. When the last idle thread takes work it starts another, up to a limit, and threads that stay
 * idle end.
 *
 * Python's thread calls these functions, of which only server_stop() waits. It alone frees a connection, after a thread
 * has marked that as ended.
 */
#pragma once

#include "disk.h"
#include "permits.h"
#include "transport/native/stream.h"

#define DISKS_MAX 256
#define SPARE_THREADS 64 /* beyond those that may all be in visits, so disks that hang cannot take every thread */

/* What has happened since Python last asked. */
struct connection_report {
    unsigned long long requests, expired, declined, malformed;
    struct timing get, get_many;
    int error; /* not 0: it has ended, with that errno; EBADMSG: the peer has violated the protocol */
};

struct connection {
    struct stream *stream;
    atomic_bool is_busy;
    _Atomic int64_t on_peer_since_ms; /* a thread sends or receives; else 0 */
    struct mutex mutex; /* for the rest */
    bool is_unlimited;
    struct permits *permits;
    struct connection_report report;
};

struct server;

/* Sets ``ended_fd`` to an eventfd(2) that is signalled when a connection has ended. NULL, with errno. */
struct server *server_new(int *ended_fd);
/* Interrupt all connections first. True: the threads have ended, and the server is freed. False: some hang in a disk,
 * and so neither the server nor its connections may ever be freed. */
bool server_stop(struct server *server);

/* Takes a reference to each. */
void server_set_disks(struct server *server, struct disk *const *disks, size_t count);
/* Begins to serve it. If that fails, it has ended. */
void server_add(struct server *server, struct connection *connection);
/* Whether a request that comes now has to wait for a thread. */
bool server_is_exhausted(struct server *server);
