#include "transport/rdma/verbs_flow.h"

#include <assert.h>
#include <endian.h>
#include <sys/param.h>

#define SEND_ID (UINT64_C(1) << 56) /* the id of a receive is the number of its buffer */
#define READ_ID (UINT64_C(1) << 57)
#define POLL_MAX 16
#define END 1

struct header { /* little-endian */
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

static uint64_t slot_offset(uint64_t count)
{
    return count % RDMA_BULK_SLOTS * RDMA_BULK_SLOT_BYTES;
}

static void tally(struct flow *flow, enum traffic what, uint64_t amount)
{
    ((_Atomic uint64_t *)at_address(flow->layout.traffic_address))[what] += amount;
}

void flow_fail(struct flow *flow, int error, const char *why)
{
    if (!flow->error) {
        flow->error = error;
        flow->why = why;
    }
}

/* --- sending --- */

static void post(struct flow *flow, struct ibv_send_wr *request)
{
    struct ibv_send_wr *bad;

    if (!flow->error && ibv_post_send(flow->pair, request, &bad))
        flow_fail(flow, EIO, "the device refuses a work request");
}

static bool may_post(const struct flow *flow, unsigned credits_kept)
{
    return !flow->error && flow->credits > credits_kept && flow->sends - flow->completed < SEND_SLOTS;
}

static uint64_t next_message(const struct flow *flow)
{
    return flow->layout.sends_address + flow->sends % SEND_SLOTS * RDMA_MESSAGE_BYTES;
}

/* Each message returns all that is owed. */
static void post_message(struct flow *flow, size_t inline_bytes, size_t bulk_bytes, uint16_t flags, bool is_signalled)
{
    const struct layout *layout = &flow->layout;
    uint64_t offset = slot_offset(flow->out.filled);
    struct header header = {htole32(bulk_bytes), htole16(inline_bytes), htole16(flow->credits_owed),
                            htole16(flow->in.emptied - flow->in.returned), htole16(flags)};
    struct ibv_sge message = {next_message(flow), sizeof header + inline_bytes, layout->local_key};
    struct ibv_send_wr send = {
        .wr_id = SEND_ID | flow->sends, .sg_list = &message, .num_sge = 1, .opcode = IBV_WR_SEND};
    struct ibv_send_wr write = {
        .wr_id = send.wr_id,
        .next = &send,
        .sg_list = &(struct ibv_sge){layout->out_address + offset, bulk_bytes, layout->local_key},
        .num_sge = 1,
        .opcode = IBV_WR_RDMA_WRITE,
        .wr.rdma = {layout->landing_address + offset, layout->landing_key},
    };

    memcpy(at_address(message.addr), &header, sizeof header);
    flow->sends++;
    send.send_flags = (is_signalled || flow->sends % RDMA_SIGNAL_EVERY == 0 ? IBV_SEND_SIGNALED : 0) |
                      (message.length <= layout->inline_bytes_max ? IBV_SEND_INLINE : 0);
    assert(flow->credits > 0);
    flow->credits--;
    flow->credits_owed = 0;
    flow->in.returned = flow->in.emptied;
    flow->out.filled += bulk_bytes > 0;
    post(flow, bulk_bytes && layout->is_acceptor ? &write : &send);
}

/* A message that is being filled needs its credit and its memory, and will return all anyway. */
static void give_back(struct flow *flow)
{
    bool is_due = flow->credits_owed >= RDMA_CREDITS / 2 || flow->in.emptied - flow->in.returned >= RDMA_BULK_SLOTS / 2;

    if (is_due && !flow->is_filling && !flow->has_ended && may_post(flow, 0))
        post_message(flow, 0, 0, 0, false);
}

bool flow_has_room(const struct flow *flow)
{
    return may_post(flow, RDMA_CREDITS_KEPT) && flow->out.filled - flow->out.returned < RDMA_BULK_SLOTS;
}

struct iovec flow_reserve(struct flow *flow, size_t size, bool is_bulk)
{
    uint64_t slot = flow->layout.out_address + slot_offset(flow->out.filled);

    assert(flow_has_room(flow));
    assert(!flow->is_filling);
    flow->is_filling = true;
    return (struct iovec){at_address(is_bulk ? slot : next_message(flow) + sizeof(struct header)),
                          MIN(size, is_bulk ? RDMA_BULK_SLOT_BYTES : RDMA_MESSAGE_BYTES - sizeof(struct header))};
}

void flow_send(struct flow *flow, size_t size, bool is_bulk)
{
    size_t bulk_bytes = is_bulk ? size : 0;

    flow->is_filling = false;
    tally(flow, MESSAGES_SENT, 1);
    tally(flow, BULK_SENT_BYTES, bulk_bytes);
    post_message(flow, size - bulk_bytes, bulk_bytes, 0, false);
}

void flow_flush(struct flow *flow, bool is_end)
{
    assert(!flow->is_filling);
    flow->has_ended |= is_end;
    if (may_post(flow, 0))
        post_message(flow, 0, 0, is_end ? END : 0, true);
}

bool flow_is_delivered(const struct flow *flow)
{
    return flow->completed == flow->sends && flow->out.returned == flow->out.filled;
}

/* --- receiving --- */

static struct ibv_sge *receive_buffer(const struct flow *flow, uint64_t number)
{
    return (struct ibv_sge *)at_address(flow->layout.receives_address) + number;
}

/* A shared queue gets its buffers back even after a failure: they serve other connections. */
static void post_again(struct flow *flow, uint64_t number)
{
    struct ibv_recv_wr request = {.wr_id = number, .sg_list = receive_buffer(flow, number), .num_sge = 1};
    struct ibv_recv_wr *bad;
    struct ibv_qp *qp = flow->pair;

    if (qp->srq ? ibv_post_srq_recv(qp->srq, &request, &bad) : !flow->error && ibv_post_recv(qp, &request, &bad)) {
        flow_fail(flow, EIO, "the device refuses a receive buffer");
        request.sg_list->length = 0; /* ReceiveTable.has_lost_buffer */
    }
    flow->credits_owed++;
}

/* Returns where the bytes of the peer's next slot arrive. */
static void *fetch_slot(struct flow *flow, size_t size)
{
    const struct layout *layout = &flow->layout;
    uint64_t offset = slot_offset(flow->in.announced++);
    struct ibv_send_wr read = {
        .wr_id = READ_ID,
        .sg_list = &(struct ibv_sge){layout->in_address + offset, size, layout->local_key},
        .num_sge = 1,
        .opcode = IBV_WR_RDMA_READ,
        .send_flags = IBV_SEND_SIGNALED,
        .wr.rdma = {layout->outgoing_address + offset, layout->outgoing_key},
    };

    if (layout->is_acceptor)
        post(flow, &read);
    else
        flow->in.fetched++;
    return at_address(read.sg_list->addr);
}

static const char *violation(const struct flow *flow, const struct header *header, size_t size)
{
    if (size != sizeof *header + header->inline_bytes || header->flags & ~END ||
        header->bulk_bytes > RDMA_BULK_SLOT_BYTES)
        return "a malformed verbs message";
    if (flow->credits + header->credits > RDMA_CREDITS || flow->arrival_count + flow->credits_owed >= RDMA_CREDITS ||
        flow->out.returned + header->slots > flow->out.filled)
        return "verbs credits do not add up";
    if (header->bulk_bytes && flow->in.announced - flow->in.returned == RDMA_BULK_SLOTS)
        return "more bulk slots than there are";
    return NULL;
}

/* False: the buffer is not needed any more. */
static bool keep_message(struct flow *flow, uint64_t number, size_t size)
{
    struct header *raw = at_address(receive_buffer(flow, number)->addr);
    struct header header = {
        le32toh(raw->bulk_bytes), le16toh(raw->inline_bytes), le16toh(raw->credits),
        le16toh(raw->slots),      le16toh(raw->flags),
    };
    const char *wrong = violation(flow, &header, size);

    if (wrong) {
        flow_fail(flow, EBADMSG, wrong);
        return false;
    }
    flow->credits += header.credits;
    flow->out.returned += header.slots;
    flow->has_ended |= header.flags;
    tally(flow, MESSAGES_RECEIVED, 1);
    tally(flow, BULK_RECEIVED_BYTES, header.bulk_bytes);
    if (!header.inline_bytes && !header.bulk_bytes)
        return false;
    flow->arrivals[(flow->first_arrival + flow->arrival_count++) % RDMA_CREDITS] = (struct arrival){
        number,
        {raw + 1, header.inline_bytes},
        {header.bulk_bytes ? fetch_slot(flow, header.bulk_bytes) : NULL, header.bulk_bytes},
    };
    return true;
}

static void complete(struct flow *flow, const struct ibv_wc *completion)
{
    uint64_t id = completion->wr_id;

    if (completion->status)
        flow_fail(flow, EIO, ibv_wc_status_str(completion->status));
    if (id == READ_ID)
        flow->in.fetched++; /* they complete in order */
    else if (id >= SEND_ID)
        flow->completed = id - SEND_ID + 1;
    else if (flow->error || !keep_message(flow, id, completion->byte_len))
        post_again(flow, id);
}

void flow_progress(struct flow *flow)
{
    struct ibv_wc completions[POLL_MAX];

    for (int count = POLL_MAX; count == POLL_MAX && !flow->error;) {
        count = ibv_poll_cq(flow->pair->recv_cq, POLL_MAX, completions);
        if (count < 0)
            flow_fail(flow, EIO, "the completion queue has failed");
        for (int at = 0; at < count; at++)
            complete(flow, &completions[at]);
    }
    give_back(flow);
}

struct iovec flow_peek(const struct flow *flow)
{
    const struct arrival *first = &flow->arrivals[flow->first_arrival % RDMA_CREDITS];

    if (flow->error || !flow->arrival_count || (!first->inlined.iov_len && flow->in.fetched == flow->in.emptied))
        return (struct iovec){0};
    return first->inlined.iov_len ? first->inlined : first->bulk;
}

static void drop_first_arrival(struct flow *flow)
{
    assert(flow->arrival_count > 0);
    flow->arrival_count--;
    post_again(flow, flow->arrivals[flow->first_arrival++ % RDMA_CREDITS].number);
}

void flow_consume(struct flow *flow, size_t size)
{
    struct arrival *first = &flow->arrivals[flow->first_arrival % RDMA_CREDITS];
    struct iovec *part = first->inlined.iov_len ? &first->inlined : &first->bulk;

    assert(size <= part->iov_len);
    *part = (struct iovec){(char *)part->iov_base + size, part->iov_len - size};
    if (first->inlined.iov_len || first->bulk.iov_len)
        return;
    flow->in.emptied += part == &first->bulk;
    drop_first_arrival(flow);
    give_back(flow);
}

void flow_end(struct flow *flow)
{
    flow_fail(flow, ECONNRESET, "the link is closed");
    while (flow->arrival_count)
        drop_first_arrival(flow);
}
