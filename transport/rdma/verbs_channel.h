/*
 * Continues the byte stream of link.py on a queue pair that Python has connected, with the same messages, credits and
 * slots. So the peer may be Python. Python neither posts nor polls any more, and destroys the pair after
 * verbs_channel_end().
 *
 * It is for reads: only the acceptor sends bulk data. Each side copies the bytes once, to or from registered memory.
 */
#pragma once

#include <infiniband/verbs.h>

#include "transport/native/channel.h"
#include "transport/native/constants.h"

#define SEND_SLOTS (2 * RDMA_CREDITS)

/* `Handover` of native_channel.py. */
struct handover {
    uint64_t is_acceptor, inline_bytes_max, local_key, sends_address, bulk_address, landing_address, landing_key;
    uint64_t receives_address, traffic_address;
    uint64_t sends, completed;
    uint64_t credits, credits_owed;
};

/* A message whose bytes are not all taken. */
struct arrival {
    uint64_t number; /* of its receive buffer */
    struct iovec inlined, bulk;
};

struct verbs_channel {
    struct channel channel;
    struct ibv_qp *pair;
    struct handover state;
    unsigned slot_next, slots_used, slots_owed; /* used: filled for the peer, or by it, and not returned */
    unsigned first_arrival, arrival_count;
    struct arrival arrivals[RDMA_CREDITS];
    int epoll_fd, error;
    bool is_armed, has_ended, is_kicked;
};

/* No bulk slot may have been used yet. */
void verbs_channel_begin(struct verbs_channel *verbs, struct ibv_qp *pair, const struct handover *state);
void verbs_channel_end(struct verbs_channel *verbs);
