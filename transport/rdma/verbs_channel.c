#include "transport/rdma/verbs_channel.h"

#include <assert.h>
#include <endian.h>
#include <limits.h>
#include <poll.h>
#include <sys/epoll.h>
#include <sys/param.h>
#include <unistd.h>

#include "transport/native/stream.h"

#define SEND_ID (UINT64_C(1) << 56) /* the id of a receive is the number of its buffer */
#define BULK_BYTES_MIN 8192
#define POLL_MAX 16
#define END 1

struct header { /* messages.py; little-endian */
    uint32_t bulk_bytes;
    uint16_t inline_bytes, credits, slots, flags;
};

enum traffic {
    MESSAGES_SENT,
    MESSAGES_RECEIVED,
    BULK_SENT_BYTES,
    BULK_RECEIVED_BYTES
};

static void *at_address(uint64_t address)
{
    return (void *)(uintptr_t)address;
}

static void tally(struct verbs_channel *verbs, enum traffic what, uint64_t amount)
{
    ((_Atomic uint64_t *)at_address(verbs->state.traffic_address))[what] += amount;
}

static void fail(struct verbs_channel *verbs, int error)
{
    if (!verbs->error)
        verbs->error = error;
}

static uint64_t take_slot(struct verbs_channel *verbs)
{
    assert(verbs->slots_used < RDMA_BULK_SLOTS);
    verbs->slots_used++;
    return verbs->slot_next++ % RDMA_BULK_SLOTS * RDMA_BULK_SLOT_BYTES;
}

/* Moves up to ``size`` bytes off the front of ``from``. Returns how many. */
static size_t take(struct iovec *from, void *to, size_t size)
{
    size = MIN(size, from->iov_len);
    if (size) {
        memcpy(to, from->iov_base, size);
        *from = (struct iovec){(char *)from->iov_base + size, from->iov_len - size};
    }
    return size;
}

/* --- posting --- */

static struct ibv_sge *receive_buffer(const struct verbs_channel *verbs, uint64_t number)
{
    return (struct ibv_sge *)at_address(verbs->state.receives_address) + number;
}

/* A shared queue gets its buffers back even after a failure: they serve other connections. */
static void post_again(struct verbs_channel *verbs, uint64_t number)
{
    struct ibv_recv_wr request = {.wr_id = number, .sg_list = receive_buffer(verbs, number), .num_sge = 1};
    struct ibv_recv_wr *bad;
    struct ibv_qp *pair = verbs->pair;

    if (pair->srq ? ibv_post_srq_recv(pair->srq, &request, &bad) : !verbs->error && ibv_post_recv(pair, &request, &bad))
        fail(verbs, EIO);
    verbs->state.credits_owed++;
}

static bool may_post(const struct verbs_channel *verbs, unsigned credits_kept)
{
    return !verbs->error && verbs->state.credits > credits_kept &&
           verbs->state.sends - verbs->state.completed < SEND_SLOTS;
}

/* One message with ``size`` bytes of the parts, which returns all that is owed. Returns the first part that may have
 * more. */
static struct iovec *post(struct verbs_channel *verbs, struct iovec *parts, size_t size, bool is_bulk)
{
    struct handover *state = &verbs->state;
    size_t bulk_bytes = is_bulk ? size : 0, offset = is_bulk ? take_slot(verbs) : 0;
    struct header header = {htole32(bulk_bytes), htole16(size - bulk_bytes), htole16(state->credits_owed),
                            htole16(verbs->slots_owed), 0};
    struct ibv_sge bulk = {state->bulk_address + offset, bulk_bytes, state->local_key};
    struct ibv_sge message = {
        state->sends_address + state->sends % SEND_SLOTS * RDMA_MESSAGE_BYTES,
        sizeof header + size - bulk_bytes,
        state->local_key,
    };
    struct ibv_send_wr send = {
        .wr_id = SEND_ID | state->sends, .sg_list = &message, .num_sge = 1, .opcode = IBV_WR_SEND};
    struct ibv_send_wr *bad;
    struct ibv_send_wr write = {
        .wr_id = send.wr_id,
        .next = &send,
        .sg_list = &bulk,
        .num_sge = 1,
        .opcode = IBV_WR_RDMA_WRITE,
        .wr.rdma = {state->landing_address + offset, state->landing_key},
    };
    char *to = at_address(is_bulk ? bulk.addr : message.addr + sizeof header);

    memcpy(at_address(message.addr), &header, sizeof header);
    for (size_t at = 0; at < size; parts += at < size)
        at += take(parts, to + at, size - at);
    state->sends++;
    send.send_flags = (state->sends % RDMA_SIGNAL_EVERY ? 0 : IBV_SEND_SIGNALED) |
                      (message.length <= state->inline_bytes_max ? IBV_SEND_INLINE : 0);
    assert(state->credits > 0);
    assert(verbs->slots_used >= verbs->slots_owed);
    state->credits--;
    verbs->slots_used -= verbs->slots_owed;
    state->credits_owed = 0;
    verbs->slots_owed = 0;
    tally(verbs, MESSAGES_SENT, size > 0);
    tally(verbs, BULK_SENT_BYTES, bulk_bytes);
    if (ibv_post_send(verbs->pair, is_bulk ? &write : &send, &bad))
        fail(verbs, EIO);
    return parts;
}

static void give_back(struct verbs_channel *verbs)
{
    if ((verbs->state.credits_owed >= RDMA_CREDITS / 2 || verbs->slots_owed >= RDMA_BULK_SLOTS / 2) &&
        may_post(verbs, 0))
        post(verbs, NULL, 0, false);
}

/* --- completions --- */

static bool is_allowed(const struct verbs_channel *verbs, const struct header *header, size_t size)
{
    if (size != sizeof *header + header->inline_bytes || header->flags & ~END ||
        verbs->state.credits + header->credits > RDMA_CREDITS ||
        verbs->arrival_count + verbs->state.credits_owed >= RDMA_CREDITS)
        return false;
    if (verbs->state.is_acceptor)
        return !header->bulk_bytes && header->slots <= verbs->slots_used;
    return !header->slots && header->bulk_bytes <= (verbs->slots_used < RDMA_BULK_SLOTS ? RDMA_BULK_SLOT_BYTES : 0);
}

/* False: the buffer is not needed any more. */
static bool keep_message(struct verbs_channel *verbs, uint64_t number, size_t size)
{
    struct header *raw = at_address(receive_buffer(verbs, number)->addr);
    struct header header = {
        le32toh(raw->bulk_bytes), le16toh(raw->inline_bytes), le16toh(raw->credits),
        le16toh(raw->slots),      le16toh(raw->flags),
    };

    if (!is_allowed(verbs, &header, size)) {
        fail(verbs, EBADMSG);
        return false;
    }
    verbs->state.credits += header.credits;
    verbs->slots_used -= header.slots;
    verbs->has_ended |= header.flags;
    tally(verbs, MESSAGES_RECEIVED, 1);
    tally(verbs, BULK_RECEIVED_BYTES, header.bulk_bytes);
    if (!header.inline_bytes && !header.bulk_bytes)
        return false;
    verbs->arrivals[(verbs->first_arrival + verbs->arrival_count++) % RDMA_CREDITS] = (struct arrival){
        number,
        {raw + 1, header.inline_bytes},
        {header.bulk_bytes ? at_address(verbs->state.bulk_address + take_slot(verbs)) : NULL, header.bulk_bytes},
    };
    return true;
}

/* Whether anything has completed. There may be more. */
static bool progress(struct verbs_channel *verbs)
{
    struct ibv_wc completions[POLL_MAX];
    int count = ibv_poll_cq(verbs->pair->recv_cq, POLL_MAX, completions);

    if (count < 0)
        fail(verbs, EIO);
    for (int at = 0; at < count; at++) {
        uint64_t id = completions[at].wr_id;

        if (completions[at].status)
            fail(verbs, EIO);
        if (id >= SEND_ID)
            verbs->state.completed = id - SEND_ID + 1;
        else if (verbs->error || !keep_message(verbs, id, completions[at].byte_len))
            post_again(verbs, id);
    }
    give_back(verbs);
    return count;
}

/* As progress(). After false, the next completion causes an event. */
static bool progress_or_arm(struct verbs_channel *verbs)
{
    if (progress(verbs))
        return true;
    if (verbs->is_armed)
        return false;
    if (ibv_req_notify_cq(verbs->pair->recv_cq, false))
        fail(verbs, EIO);
    verbs->is_armed = true;
    return verbs->error || progress(verbs);
}

static void wait_for_event(struct verbs_channel *verbs, int timeout_ms)
{
    struct ibv_cq *queue = verbs->pair->recv_cq;
    struct pollfd fds[] = {{queue->channel->fd, POLLIN, 0}, {verbs->channel.socket_fd, POLLIN, 0}};

    if (poll(fds, 2, timeout_ms) < 0 && errno != EINTR)
        fail(verbs, errno);
    verbs->has_ended |= fds[1].revents != 0;
    if (!fds[0].revents)
        return;
    verbs->is_armed = false;
    if (ibv_get_cq_event(queue->channel, &queue, &(void *){NULL}))
        fail(verbs, EIO);
    else
        ibv_ack_cq_events(queue, 1);
}

/* Returns when something may have changed. */
static void wait_until(struct verbs_channel *verbs, int64_t deadline_ms)
{
    int64_t left_ms = deadline_ms - stream_now_ms();

    if (left_ms <= 0)
        fail(verbs, ETIMEDOUT);
    else if (progress_or_arm(verbs))
        return;
    else if (verbs->has_ended)
        fail(verbs, ECONNRESET);
    else
        wait_for_event(verbs, MIN(left_ms, INT_MAX));
}

/* --- the channel --- */

static bool is_alive(struct verbs_channel *verbs)
{
    if (verbs->channel.is_interrupted)
        fail(verbs, ECONNRESET);
    return !verbs->error;
}

static int send_parts(struct channel *channel, struct iovec *parts, size_t count, int timeout_ms)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;
    size_t left = 0;
    int64_t deadline_ms = 0; /* 0: it does not wait */

    while (count--)
        left += parts[count].iov_len;
    while (is_alive(verbs) && left) {
        bool is_bulk = verbs->state.is_acceptor && left >= BULK_BYTES_MIN;
        size_t size = MIN(left, is_bulk ? RDMA_BULK_SLOT_BYTES : RDMA_MESSAGE_BYTES - sizeof(struct header));

        if (may_post(verbs, RDMA_CREDITS_KEPT) && (!is_bulk || verbs->slots_used < RDMA_BULK_SLOTS)) {
            parts = post(verbs, parts, size, is_bulk);
            left -= size;
            if (deadline_ms)
                channel->taken_ms = stream_now_ms();
            deadline_ms = 0;
        } else {
            deadline_ms = deadline_ms ? deadline_ms : stream_now_ms() + timeout_ms;
            wait_until(verbs, deadline_ms);
        }
    }
    return verbs->error;
}

static void drop_first_arrival(struct verbs_channel *verbs)
{
    const struct arrival *first = &verbs->arrivals[verbs->first_arrival++ % RDMA_CREDITS];

    assert(verbs->arrival_count > 0);
    verbs->arrival_count--;
    verbs->slots_owed += first->bulk.iov_base != NULL;
    post_again(verbs, first->number);
}

static size_t take_arrivals(struct verbs_channel *verbs, char *buffer, size_t size)
{
    size_t at = 0;

    while (is_alive(verbs) && at < size && verbs->arrival_count) {
        struct arrival *first = &verbs->arrivals[verbs->first_arrival % RDMA_CREDITS];

        at += take(first->inlined.iov_len ? &first->inlined : &first->bulk, buffer + at, size - at);
        if (!first->inlined.iov_len && !first->bulk.iov_len) {
            drop_first_arrival(verbs);
            give_back(verbs);
        }
    }
    return at;
}

static int receive(struct channel *channel, void *buffer, size_t size, int64_t deadline_ms)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;

    for (size_t at = 0; (at += take_arrivals(verbs, (char *)buffer + at, size - at)) < size && is_alive(verbs);)
        wait_until(verbs, deadline_ms);
    return verbs->error;
}

static int take_arrived(struct channel *channel, void *buffer, size_t size, size_t *count)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;

    for (*count = 0; (*count += take_arrivals(verbs, (char *)buffer + *count, size - *count)) < size;) {
        if (!is_alive(verbs))
            break;
        if (progress(verbs))
            continue;
        wait_for_event(verbs, 0);
        if (progress(verbs))
            continue;
        if (verbs->has_ended)
            fail(verbs, ECONNRESET);
        break;
    }
    return verbs->error;
}

static bool has_news(struct channel *channel)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;

    wait_for_event(verbs, 0);
    progress(verbs);
    return verbs->arrival_count || verbs->has_ended || !is_alive(verbs);
}

static int watch(struct channel *channel)
{
    struct verbs_channel *verbs = (struct verbs_channel *)channel;
    bool must_kick = progress_or_arm(verbs) || verbs->arrival_count || verbs->has_ended || verbs->error;
    struct epoll_event event = {.events = EPOLLIN};

    if (verbs->epoll_fd < 0) {
        verbs->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
        if (verbs->epoll_fd < 0 ||
            epoll_ctl(verbs->epoll_fd, EPOLL_CTL_ADD, verbs->pair->recv_cq->channel->fd, &event) ||
            epoll_ctl(verbs->epoll_fd, EPOLL_CTL_ADD, channel->socket_fd, &event))
            return -1;
    }
    /* What was polled already causes no event. The socket is always writable, and so can cause one. */
    event.events |= must_kick ? EPOLLOUT : 0;
    if (must_kick != verbs->is_kicked && epoll_ctl(verbs->epoll_fd, EPOLL_CTL_MOD, channel->socket_fd, &event))
        return -1;
    verbs->is_kicked = must_kick;
    return verbs->epoll_fd;
}

void verbs_channel_begin(struct verbs_channel *verbs, struct ibv_qp *pair, const struct handover *state)
{
    *verbs = (struct verbs_channel){
        .channel = {.socket_fd = -1,
                    .send = send_parts,
                    .receive = receive,
                    .take = take_arrived,
                    .watch = watch,
                    .has_news = has_news},
        .pair = pair,
        .state = *state,
        .epoll_fd = -1,
    };
}

void verbs_channel_end(struct verbs_channel *verbs)
{
    fail(verbs, ECONNRESET);
    while (verbs->arrival_count)
        drop_first_arrival(verbs);
    if (verbs->epoll_fd >= 0)
        close(verbs->epoll_fd);
}
