/*
 * Plays the device for transport/rdma/verbs_flow.c, with a peer that now and then sends anything. All memory is
 * allocated to size, so the sanitizers see each overrun. Prints the bytes moved, and the connections that ended with a
 * violation.
 */
#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/eventfd.h>

#include "transport/rdma/verbs_channel.h"

#define BUFFERS (2 * RDMA_CREDITS) /* a shared queue has more than one peer may use */
#define DATA_BYTES 600000

static struct ibv_sge buffers[BUFFERS];
static bool is_held[BUFFERS];
static struct verbs_channel verbs;
static uint64_t signalled[SEND_SLOTS];
static unsigned posted, completed;

int64_t stream_now_ms(void)
{
    return 0;
}

int poll(void *descriptors, unsigned long count, int timeout_ms)
{
    return 0;
}

static int arm(struct ibv_cq *queue, int solicited_only)
{
    return 0;
}

static unsigned mostly(unsigned right)
{
    return rand() % 400 ? right : (unsigned)rand() >> rand() % 31;
}

static int poll_queue(struct ibv_cq *queue, int room, struct ibv_wc *completion)
{
    unsigned number = rand() % BUFFERS, inlined = rand() % 3 ? 0 : rand() % (RDMA_MESSAGE_BYTES - 11);
    const struct flow *flow = &verbs.flow;
    uint16_t *header;

    if (completed < posted) {
        *completion = (struct ibv_wc){.wr_id = signalled[completed++ % SEND_SLOTS]};
        return 1;
    }
    if (rand() % 4)
        return 0;
    while (is_held[number])
        number = (number + 1) % BUFFERS;
    is_held[number] = true;
    header = (uint16_t *)buffers[number].addr;
    *(uint32_t *)header = mostly(rand() % 2 ? 0 : RDMA_BULK_SLOT_BYTES >> rand() % 8);
    header[2] = mostly(inlined);
    header[3] = mostly(rand() % 4 ? 0 : RDMA_CREDITS - flow->credits);
    header[4] = mostly(rand() % (flow->out.filled - flow->out.returned + 1));
    header[5] = mostly(0);
    *completion = (struct ibv_wc){
        .wr_id = number, .status = !!mostly(0), .byte_len = mostly(12 + inlined) % (RDMA_MESSAGE_BYTES + 1)};
    return 1;
}

static int post_send(struct ibv_qp *pair, struct ibv_send_wr *request, struct ibv_send_wr **bad)
{
    assert(verbs.flow.credits <= RDMA_CREDITS && verbs.flow.out.filled - verbs.flow.out.returned <= RDMA_BULK_SLOTS);
    for (; request; request = request->next) {
        size_t room = request->opcode == IBV_WR_SEND ? RDMA_MESSAGE_BYTES : RDMA_BULK_SLOTS * RDMA_BULK_SLOT_BYTES;

        assert(request->wr.rdma.remote_addr + request->sg_list->length <= room);
        if (request->send_flags & IBV_SEND_SIGNALED)
            signalled[posted++ % SEND_SLOTS] = request->wr_id;
    }
    return 0;
}

static int post_receive(struct ibv_srq *queue, struct ibv_recv_wr *request, struct ibv_recv_wr **bad)
{
    assert(is_held[request->wr_id]);
    is_held[request->wr_id] = false;
    return 0;
}

int main(int count, char **arguments)
{
    struct ibv_context device = {
        .ops = {.poll_cq = poll_queue, .req_notify_cq = arm, .post_send = post_send, .post_srq_recv = post_receive}};
    struct ibv_cq queue = {&device, &(struct ibv_comp_channel){.fd = eventfd(0, 0)}};
    int socket_fd = eventfd(0, 0);
    struct ibv_qp pair = {.context = &device, .recv_cq = &queue, .srq = &(struct ibv_srq){&device}};
    static char sends[SEND_SLOTS * RDMA_MESSAGE_BYTES], bulk[RDMA_BULK_SLOTS * RDMA_BULK_SLOT_BYTES], data[DATA_BYTES];
    unsigned long long traffic[4] = {0}, violations = 0;
    struct layout layout = {
        .sends_address = (uintptr_t)sends,
        .in_address = (uintptr_t)bulk,
        .out_address = (uintptr_t)bulk,
        .receives_address = (uintptr_t)buffers,
        .traffic_address = (uintptr_t)traffic,
    };

    for (int number = 0; number < BUFFERS; number++)
        buffers[number].addr = (uintptr_t)malloc(RDMA_MESSAGE_BYTES);
    for (int seed = atoi(arguments[1]); seed; seed--) {
        int error = posted = completed = 0;

        srand(seed);
        layout.is_acceptor = seed % 2;
        assert(!verbs_begin(&verbs, &pair, socket_fd, &layout));
        while (!error) {
            size_t size = rand() % DATA_BYTES >> rand() % 12;
            struct iovec parts[] = {{data, 36}, {data, 0}, {data + DATA_BYTES - size, size}};

            error = rand() % 2 ? verbs.channel.send(&verbs.channel, parts, 3, 1)
                               : verbs.channel.receive(&verbs.channel, parts[2].iov_base, size, 1);
        }
        violations += error == EBADMSG;
        verbs_end(&verbs);
        assert(!memchr(is_held, true, sizeof is_held)); /* the shared queue has all its buffers back */
    }
    printf("%llu %llu %llu\n", traffic[2], traffic[3], violations);
}
