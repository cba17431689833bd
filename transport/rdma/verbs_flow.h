/*
 * A byte stream over a connected queue pair: its messages, credits and slots. Nothing here waits or locks.
 *
 * Small data travels in messages, bulk data through slots of registered memory. The acceptor, which is the server,
 * moves the bulk both ways: it READs what the dialler announces, and WRITEs into the dialler's slots before it
 * announces that. So no peer can access the acceptor's memory. Slots are used in turn, and their numbers are not sent.
 *
 * Each side posts RDMA_CREDITS receives for the other, and sends no message without a credit. It returns a credit when
 * the message's receive is posted again, and a slot when its bytes are copied out. Both travel in the header of the
 * next message, or in a message of their own once half of them are owed.
 *
 * Why this cannot deadlock: the last RDMA_CREDITS_KEPT credits are only for messages that return credits and slots.
 * Each of these returns half a window, and before the peer has seen one, it can fill at most two halves of each of the
 * two windows. So at most four are under way and not yet seen. Once the peer has seen them, it owes their credits like
 * any other. Then either it has sent a message since, which returned them; or it owes less than half of the window, and
 * more than RDMA_CREDITS_KEPT credits are left.
 */
#pragma once

#include <infiniband/verbs.h>
#include <stdbool.h>
#include <sys/uio.h>

#include "transport/native/constants.h"

#define SEND_SLOTS (2 * RDMA_CREDITS)

/* `Layout` of native_channel.py. */
struct layout {
    uint64_t is_acceptor, inline_bytes_max, local_key, sends_address, in_address, out_address;
    uint64_t receives_address, traffic_address;
    uint64_t landing_address, landing_key, outgoing_address, outgoing_key;
};

/* A message whose bytes are not all taken. The inline bytes come first. */
struct arrival {
    uint64_t number; /* of its receive buffer */
    struct iovec inlined, bulk;
};

struct flow {
    struct ibv_qp *pair; /* not used after an error, except by flow_end() */
    struct layout layout;
    uint64_t sends, completed;
    unsigned credits, credits_owed;
    /* Counts of slots. None is larger than the one before it. */
    struct {
        uint64_t filled, returned;
    } out;
    struct {
        uint64_t announced, fetched, emptied, returned;
    } in;
    unsigned first_arrival, arrival_count;
    struct arrival arrivals[RDMA_CREDITS];
    bool is_filling, has_ended;
    int error;
    const char *why; /* NULL: the errno says it */
};

void flow_fail(struct flow *flow, int error, const char *why);

/* Processes all that has completed. */
void flow_progress(struct flow *flow);

bool flow_has_room(const struct flow *flow);

/* The memory for up to ``size`` further bytes; there must be room. The caller fills it, and then calls flow_send(). */
struct iovec flow_reserve(struct flow *flow, size_t size, bool is_bulk);
void flow_send(struct flow *flow, size_t size, bool is_bulk);

/* Sends a message without bytes, if there is credit. Only after that is flow_is_delivered() sure to become true. */
void flow_flush(struct flow *flow, bool is_end);
bool flow_is_delivered(const struct flow *flow);

/* The next received bytes; none if they have not arrived. They stay until flow_consume(). */
struct iovec flow_peek(const struct flow *flow);
void flow_consume(struct flow *flow, size_t size);

/* Gives the receive buffers of all arrivals back. */
void flow_end(struct flow *flow);
