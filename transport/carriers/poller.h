/*
 * Moves the bytes of all sockets of one event loop; transport/native/sockets.py describes the types.
 *
 * A round begins by receiving from every readable socket, and ends by sending what Python
 * has queued meanwhile. Invariant: between rounds, the epoll descriptor is readable whenever a round has work.
 *
 * Only the loop's thread calls these functions, with the interpreter's lock. A forked child shares the epoll instance
 * and the TLS sessions with its parent, so it touches neither.
 */
#pragma once

#include "crew.h"

#include <sys/queue.h>

struct socket {
    PyObject_HEAD
    struct poller *poller;
    PyObject *wire, *session;
    struct transfer in, out;
    struct part *head, *tail; /* the queue */
    Py_ssize_t queued_bytes, answer_bytes; /* of the parts in it */
    unsigned long long sent_bytes;
    bool is_open, is_paused;
    bool is_behind; /* its output is with a thread or waits for room, so Python wants to hear when that moves */
    uint32_t watched; /* the events that epoll knows */
    int error; /* epoll has refused it, or a frame could not be queued */
    int news;
    bool is_busy;
    TAILQ_ENTRY(socket) link;
};

struct poller {
    PyObject_HEAD
    int fd;
    int wake; /* an eventfd among its descriptors */
    bool is_woken, is_in_round;
    pid_t process;
    PyObject *sockets; /* the open ones, by descriptor */
    TAILQ_HEAD(, socket) busy; /* those with news, a thread, or bytes that can move */
    unsigned threads, threads_max; /* for large payloads */
    struct crew crew;
};

extern PyTypeObject poller_type;

/* The state of the socket has changed: the next round looks at it if that is necessary. */
void poller_update(struct socket *socket);
/* Sends its queue now, as far as that needs no waiting. */
void poller_send(struct socket *socket);
/* Ends its threads, sends what is small and needs no waiting, and drops the rest. Releases the poller's reference. */
void poller_remove(struct socket *socket);
