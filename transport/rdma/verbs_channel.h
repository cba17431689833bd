/*
 * Lets one sender and one receiver share a flow (verbs_flow.h), and wait for it. Each may be a task of Python, the
 * thread of a job, or a native stream. They copy their bytes once, to or from registered memory, and without the lock.
 *
 * There is one completion queue, so either may find what the other waits for. Hence this holds whenever the lock is
 * free: if one waits, the queue is armed and nothing is ready for it, or else its eventfd is set.
 */
#pragma once

#include "transport/native/channel.h"
#include "transport/native/threads.h"
#include "transport/rdma/verbs_flow.h"

struct waiter {
    int event_fd;
    int epoll_fd; /* of that, the completion queue and the socket */
    bool is_waiting;
};

struct verbs_channel {
    struct channel channel;
    struct mutex lock;
    struct flow flow;
    struct waiter waiters[2]; /* by direction */
    int queue_fd, socket_fd;
    bool is_armed;
    bool is_flushing; /* the sender waits for delivery, not for room */
    bool is_peer_gone; /* the TCP connection has ended */
};

/* Returns an errno, or 0. */
int verbs_begin(struct verbs_channel *verbs, struct ibv_qp *pair, int socket_fd, const struct layout *layout);

/* The pair is not used after this, which may be repeated. No other call may be under way. */
void verbs_end(struct verbs_channel *verbs);

/* Whether verbs_move() would move bytes, fail, or find the end. If not, the waiter's epoll_fd becomes readable when
 * that may have changed: call verbs_wait() then. */
bool verbs_expect(struct verbs_channel *verbs, enum direction direction);

/* False: the time is up, or ``stop_fd`` is readable. */
bool verbs_wait(struct verbs_channel *verbs, enum direction direction, int timeout_ms, int stop_fd);

/* Moves as many bytes as it can without waiting. Returns the errno of the flow. */
int verbs_move(struct verbs_channel *verbs, enum direction direction, struct parts *parts);

/* As flow_flush(). Until its next move, the sender expects the delivery of all that it has sent. */
void verbs_flush(struct verbs_channel *verbs, bool is_end);
