/*
 * Sends, receives and waits on one RDMA connection. verbs_channel.h has the interface, and the rule for waking.
 *
 * Every use of the flow lies between enter() and leave(). The first takes the lock and handles what the device has
 * completed; the second wakes each direction for which that has brought something. The TCP socket carries no bytes
 * any more: it becomes readable only when the peer is gone.
 */
#include "transport/rdma/verbs_channel.h"

#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/param.h>
#include <unistd.h>

#include "transport/native/stream.h"

#define BULK_BYTES_MIN 8192 /* less is sent inline, which needs no second operation */

/* Whether a native stream has taken the connection over from Python. */
static bool is_adopted(const struct verbs_channel *verbs)
{
    return verbs->channel.socket_fd >= 0;
}

/* --- waiting --- */

/* Whether a caller in this direction need not wait: it can move bytes, or would find an error or the end. */
static bool is_ready(const struct verbs_channel *verbs, enum direction direction)
{
    const struct flow *flow = &verbs->flow;

    if (flow->error || verbs->is_peer_gone)
        return true;
    if (direction == RECEIVING)
        return flow_peek(flow).iov_len || (flow->has_ended && !flow->arrival_count);
    return verbs->is_flushing ? flow_is_delivered(flow) : flow_has_room(flow);
}

/* Asks the device for an event at the next completion. */
static void arm(struct verbs_channel *verbs)
{
    if (verbs->is_armed || verbs->flow.error)
        return;
    if (ibv_req_notify_cq(verbs->flow.pair->recv_cq, false))
        flow_fail(&verbs->flow, EIO, "the completion queue has failed");
    verbs->is_armed = true;
    flow_progress(&verbs->flow); /* what has completed before causes no event */
}

/* Locks, ends this direction's wait, and handles the completions so far. */
static void enter(struct verbs_channel *verbs, enum direction direction)
{
    mutex_lock(&verbs->lock);
    verbs->waiters[direction].is_waiting = false;
    if (verbs->channel.is_interrupted)
        flow_fail(&verbs->flow, ECONNRESET, NULL);
    flow_progress(&verbs->flow);
}

/* Wakes the waiters that can go on, arms the queue for the others, and unlocks. Returns the errno of the flow. */
static int leave(struct verbs_channel *verbs)
{
    int error;

    for (enum direction direction = SENDING; direction <= RECEIVING; direction++) {
        struct waiter *waiter = &verbs->waiters[direction];

        if (!waiter->is_waiting)
            continue;
        arm(verbs);
        waiter->is_waiting = !is_ready(verbs, direction);
        if (!waiter->is_waiting)
            eventfd_write(waiter->event_fd, 1);
    }
    error = verbs->flow.error;
    mutex_unlock(&verbs->lock);
    return error;
}

bool verbs_expect(struct verbs_channel *verbs, enum direction direction)
{
    bool must_wait;

    enter(verbs, direction);
    if (!is_ready(verbs, direction))
        arm(verbs);
    verbs->waiters[direction].is_waiting = must_wait = !is_ready(verbs, direction);
    leave(verbs);
    return !must_wait;
}

/* Consumes the device's event. The queue has to be armed again for the next one. */
static void take_event(struct verbs_channel *verbs)
{
    struct ibv_cq *queue = verbs->flow.pair->recv_cq;

    verbs->is_armed = false;
    if (!ibv_get_cq_event(queue->channel, &queue, &(void *){NULL}))
        ibv_ack_cq_events(queue, 1);
    else if (errno != EAGAIN) /* otherwise the other waiter has taken it */
        flow_fail(&verbs->flow, errno, NULL);
}

bool verbs_wait(struct verbs_channel *verbs, enum direction direction, int timeout_ms, int stop_fd)
{
    struct pollfd fds[] = {
        {verbs->queue_fd, POLLIN, 0},
        {is_adopted(verbs) ? verbs->channel.socket_fd : verbs->socket_fd, POLLIN, 0},
        {verbs->waiters[direction].event_fd, POLLIN, 0},
        {stop_fd, POLLIN, 0},
    };
    int count = poll(fds, 4, timeout_ms), error = errno;

    enter(verbs, direction);
    if (count < 0 && error != EINTR)
        flow_fail(&verbs->flow, error, NULL);
    if (fds[0].revents && !verbs->flow.error)
        take_event(verbs);
    verbs->is_peer_gone |= fds[1].revents != 0;
    if (fds[2].revents)
        eventfd_read(fds[2].fd, &(eventfd_t){0});
    leave(verbs);
    return count && !fds[3].revents;
}

/* --- moving bytes --- */

/* Copies between ``memory`` and the front of the parts, with the lock released. */
static void copy(struct verbs_channel *verbs, enum direction direction, struct parts *parts, char *memory, size_t size)
{
    leave(verbs);
    for (parts->bytes -= size; size;) {
        struct iovec *part = parts->first;
        size_t count;

        assert(parts->count > 0);
        if (!(count = MIN(size, part->iov_len))) {
            parts->first++;
            parts->count--;
            continue;
        }
        memcpy(direction == SENDING ? memory : part->iov_base, direction == SENDING ? part->iov_base : memory, count);
        *part = (struct iovec){(char *)part->iov_base + count, part->iov_len - count};
        memory += count;
        size -= count;
    }
    enter(verbs, direction);
}

/* Sends from the front of the parts, as far as the peer's credits allow. */
static void send_some(struct verbs_channel *verbs, struct parts *parts)
{
    struct flow *flow = &verbs->flow;

    verbs->is_flushing = false;
    if (verbs->is_peer_gone)
        flow_fail(flow, ECONNRESET, "the peer is gone");
    for (int turn = 0; turn < RDMA_CREDITS && parts->bytes && flow_has_room(flow); turn++) {
        bool is_bulk = parts->bytes >= BULK_BYTES_MIN;
        struct iovec room = flow_reserve(flow, parts->bytes, is_bulk);

        copy(verbs, SENDING, parts, room.iov_base, room.iov_len);
        flow_send(flow, room.iov_len, is_bulk);
    }
}

/* Fills the front of the parts with the bytes that have arrived. */
static void receive_some(struct verbs_channel *verbs, struct parts *parts)
{
    struct flow *flow = &verbs->flow;
    struct iovec next = flow_peek(flow);

    /* A stream takes the end as an error. For a link it is one only if announced bytes are missing. */
    if (!next.iov_len && is_ready(verbs, RECEIVING) && (flow->arrival_count || is_adopted(verbs)))
        flow_fail(flow, ECONNRESET, "the peer is gone");
    for (int turn = 0; turn < RDMA_CREDITS && parts->bytes && next.iov_len; turn++, next = flow_peek(flow)) {
        size_t size = MIN(parts->bytes, next.iov_len);

        copy(verbs, RECEIVING, parts, next.iov_base, size);
        flow_consume(flow, size);
    }
}

int verbs_move(struct verbs_channel *verbs, enum direction direction, struct parts *parts)
{
    enter(verbs, direction);
    (direction == SENDING ? send_some : receive_some)(verbs, parts);
    return leave(verbs);
}

void verbs_flush(struct verbs_channel *verbs, bool is_end)
{
    enter(verbs, SENDING);
    verbs->is_flushing = true;
    if (!verbs->is_peer_gone)
        flow_flush(&verbs->flow, is_end);
    leave(verbs);
}

/* --- for jobs --- */

/* Sets whether the completion queue wakes this direction's epoll descriptor. */
static void watch_queue(struct verbs_channel *verbs, enum direction direction, uint32_t events)
{
    epoll_ctl(verbs->waiters[direction].epoll_fd, EPOLL_CTL_MOD, verbs->queue_fd, &(struct epoll_event){events, {0}});
}

/* Moves a large payload in a job's thread, until it is done, the peer is quiet, or the turn is over. This thread
 * watches the queue for both directions, so that completions of its own do not wake Python. */
static void move_in_job(struct channel *channel, enum direction direction, struct parts *parts, struct turn turn)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;
    bool goes_on = true;

    watch_queue(verbs, !direction, 0);
    while (goes_on && parts->bytes && !*turn.is_stopped && stream_now_ms() < turn.until_ms) {
        size_t before = parts->bytes;

        if (verbs_expect(verbs, direction))
            goes_on = !verbs_move(verbs, direction, parts) && parts->bytes < before;
        else
            goes_on = verbs_wait(verbs, direction, turn.quiet_ms, turn.stop_fd);
    }
    watch_queue(verbs, !direction, EPOLLIN);
}

/* --- for streams --- */

/* Waits until this direction is ready. At the deadline the connection fails with ETIMEDOUT. */
static void wait_until(struct verbs_channel *verbs, enum direction direction, int64_t deadline_ms)
{
    while (!verbs_expect(verbs, direction)) {
        int64_t left_ms = deadline_ms - stream_now_ms();

        if (left_ms > 0)
            verbs_wait(verbs, direction, MIN(left_ms, INT_MAX), -1);
        else
            flow_fail(&verbs->flow, ETIMEDOUT, NULL); /* a stream has one thread at a time */
    }
}

/* Sends all parts. The timeout is for each wait, so a slow peer that takes bytes is no failure. */
static int send_parts(struct channel *channel, struct iovec *first, size_t count, int timeout_ms)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;
    struct parts parts = {first, count, 0};

    while (count--)
        parts.bytes += first[count].iov_len;
    while (!verbs_move(verbs, SENDING, &parts) && parts.bytes) {
        wait_until(verbs, SENDING, stream_now_ms() + timeout_ms);
        channel->taken_ms = stream_now_ms();
    }
    return verbs->flow.error;
}

/* Fills the whole buffer by the deadline. */
static int receive(struct channel *channel, void *buffer, size_t size, int64_t deadline_ms)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;
    struct parts parts = {&(struct iovec){buffer, size}, 1, size};

    while (size && !verbs_move(verbs, RECEIVING, &parts) && parts.bytes)
        wait_until(verbs, RECEIVING, deadline_ms);
    return verbs->flow.error;
}

static bool has_news(struct channel *channel)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;

    verbs_wait(verbs, RECEIVING, 0, -1);
    return is_ready(verbs, RECEIVING);
}

/* Receives what has arrived, without waiting, and sets ``count`` to its size. */
static int take_arrived(struct channel *channel, void *buffer, size_t size, size_t *count)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;
    struct parts parts = {&(struct iovec){buffer, size}, 1, size};

    while (size && !verbs_move(verbs, RECEIVING, &parts) && parts.bytes && has_news(channel))
        continue;
    *count = size - parts.bytes;
    return verbs->flow.error;
}

/* Returns a descriptor that becomes readable when there is something to receive. */
static int watch(struct channel *channel)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;

    if (verbs_expect(verbs, RECEIVING))
        eventfd_write(verbs->waiters[RECEIVING].event_fd, 1);
    return verbs->waiters[RECEIVING].epoll_fd;
}

/* --- lifetime --- */

/* Makes the descriptors on which one direction waits. The socket stays watched when a stream has adopted it: epoll
 * knows the open file, of which the stream has a copy. */
static bool open_waiter(const struct verbs_channel *verbs, struct waiter *waiter)
{
    struct epoll_event readable = {.events = EPOLLIN};

    return (waiter->event_fd = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)) >= 0 &&
           (waiter->epoll_fd = epoll_create1(EPOLL_CLOEXEC)) >= 0 &&
           !epoll_ctl(waiter->epoll_fd, EPOLL_CTL_ADD, waiter->event_fd, &readable) &&
           !epoll_ctl(waiter->epoll_fd, EPOLL_CTL_ADD, verbs->queue_fd, &readable) &&
           !epoll_ctl(waiter->epoll_fd, EPOLL_CTL_ADD, verbs->socket_fd, &readable);
}

int verbs_begin(struct verbs_channel *verbs, struct ibv_qp *pair, int socket_fd, const struct layout *layout)
{
    int error = 0;

    *verbs = (struct verbs_channel){
        .channel = {.socket_fd = -1,
                    .send = send_parts,
                    .receive = receive,
                    .take = take_arrived,
                    .watch = watch,
                    .has_news = has_news,
                    .move = move_in_job},
        .lock = MUTEX_INITIALIZER,
        .flow = {.pair = pair, .layout = *layout, .credits = RDMA_CREDITS},
        .waiters = {{-1, -1, false}, {-1, -1, false}},
        .queue_fd = pair->recv_cq->channel->fd,
        .socket_fd = socket_fd,
    };
    if (fcntl(verbs->queue_fd, F_SETFL, O_NONBLOCK) || !open_waiter(verbs, &verbs->waiters[SENDING]) ||
        !open_waiter(verbs, &verbs->waiters[RECEIVING])) {
        error = errno;
        verbs_end(verbs);
    }
    return error;
}

void verbs_end(struct verbs_channel *verbs)
{
    flow_end(&verbs->flow);
    for (struct waiter *waiter = verbs->waiters; waiter <= &verbs->waiters[RECEIVING]; waiter++) {
        if (waiter->epoll_fd >= 0)
            close(waiter->epoll_fd);
        if (waiter->event_fd >= 0)
            close(waiter->event_fd);
        *waiter = (struct waiter){-1, -1, false};
    }
}
