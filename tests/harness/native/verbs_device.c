/*
 * An RDMA device in memory, which is compiled into a copy of the extension (harness/in_process/verbs.py). A thread for
 * each queue pair carries out its requests in order, some after a pause. A send without a receive fails.
 */
#include <assert.h>
#include <infiniband/verbs.h>
#include <stdbool.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <unistd.h>

#define PUBLIC __attribute__((visibility("default")))
#define RING 256
#define QUEUE(type)          \
    struct {                 \
        type items[RING];    \
        unsigned first, end; \
    }
#define HAS(queue) ((queue).first != (queue).end)
#define PUSH(queue) (queue).items[(assert((queue).end - (queue).first < RING), (queue).end++ % RING)]
#define POP(queue) (queue).items[(queue).first++ % RING]

struct work {
    struct ibv_send_wr request;
    struct ibv_sge memory;
};

struct pair {
    struct ibv_qp qp;
    struct ibv_cq cq;
    struct ibv_comp_channel events;
    struct pair *peer; /* NULL: nothing that it sends completes */
    pthread_t thread;
    bool is_armed, is_closed;
    QUEUE(struct work) sends, receives;
    QUEUE(struct ibv_wc) completions;
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t posted = PTHREAD_COND_INITIALIZER;

static void complete(struct pair *pair, uint64_t id, enum ibv_wc_status status, uint32_t size)
{
    PUSH(pair->completions) = (struct ibv_wc){.wr_id = id, .status = status, .byte_len = size};
    if (pair->is_armed)
        eventfd_write(pair->events.fd, 1);
    pair->is_armed = false;
}

static enum ibv_wc_status carry_out(struct pair *peer, const struct work *work)
{
    void *local = (void *)work->memory.addr, *remote = (void *)work->request.wr.rdma.remote_addr;
    bool is_read = work->request.opcode == IBV_WR_RDMA_READ;

    if (work->request.opcode == IBV_WR_SEND) {
        if (!HAS(peer->receives))
            return IBV_WC_RNR_RETRY_EXC_ERR;
        struct work receive = POP(peer->receives);

        remote = (void *)receive.memory.addr;
        complete(peer, receive.request.wr_id, IBV_WC_SUCCESS, work->memory.length);
    }
    memcpy(is_read ? local : remote, is_read ? remote : local, work->memory.length);
    return IBV_WC_SUCCESS;
}

static void *run(void *argument)
{
    struct pair *pair = argument;

    pthread_mutex_lock(&lock);
    for (unsigned seed = pair->qp.qp_num; !pair->is_closed;) {
        if (!HAS(pair->sends) || !pair->peer || pair->peer->is_closed) {
            pthread_cond_wait(&posted, &lock);
        } else if (rand_r(&seed) % 4 == 0) {
            pthread_mutex_unlock(&lock);
            usleep(50);
            pthread_mutex_lock(&lock);
        } else {
            struct work work = POP(pair->sends);
            enum ibv_wc_status status = carry_out(pair->peer, &work);

            if (status || work.request.send_flags & IBV_SEND_SIGNALED)
                complete(pair, work.request.wr_id, status, 0);
        }
    }
    pthread_mutex_unlock(&lock);
    return NULL;
}

static struct pair *locked(void *address)
{
    struct pair *pair = address;

    pthread_mutex_lock(&lock);
    assert(!pair->is_closed);
    return pair;
}

static int post_send(struct ibv_qp *qp, struct ibv_send_wr *request, struct ibv_send_wr **bad)
{
    for (struct pair *pair = locked(qp); request; request = request->next)
        PUSH(pair->sends) = (struct work){*request, *request->sg_list};
    pthread_cond_broadcast(&posted);
    return pthread_mutex_unlock(&lock);
}

static int post_receive(struct ibv_qp *qp, struct ibv_recv_wr *request, struct ibv_recv_wr **bad)
{
    struct pair *pair = locked(qp);

    PUSH(pair->receives) = (struct work){{.wr_id = request->wr_id}, *request->sg_list};
    return pthread_mutex_unlock(&lock);
}

static int poll_queue(struct ibv_cq *queue, int room, struct ibv_wc *completions)
{
    struct pair *pair = locked(queue->cq_context);
    int count = 0;

    while (count < room && HAS(pair->completions))
        completions[count++] = POP(pair->completions);
    pthread_mutex_unlock(&lock);
    return count;
}

static int arm(struct ibv_cq *queue, int solicited_only)
{
    locked(queue->cq_context)->is_armed = true;
    return pthread_mutex_unlock(&lock);
}

int ibv_get_cq_event(struct ibv_comp_channel *events, struct ibv_cq **queue, void **context)
{
    return eventfd_read(events->fd, &(eventfd_t){0});
}

void ibv_ack_cq_events(struct ibv_cq *queue, unsigned count)
{
}

/* It is never freed, so that a use after its close fails an assertion. */
PUBLIC struct pair *pair_open(unsigned number, struct ibv_sge *receives, unsigned count)
{
    static struct ibv_context device = {
        .ops = {.poll_cq = poll_queue, .req_notify_cq = arm, .post_send = post_send, .post_recv = post_receive}};
    struct pair *pair = calloc(1, sizeof *pair);

    pair->events.fd = eventfd(0, EFD_SEMAPHORE | EFD_CLOEXEC);
    pair->cq = (struct ibv_cq){.context = &device, .channel = &pair->events, .cq_context = pair};
    pair->qp = (struct ibv_qp){.context = &device, .send_cq = &pair->cq, .recv_cq = &pair->cq, .qp_num = number};
    for (unsigned at = 0; at < count; at++)
        post_receive(&pair->qp, &(struct ibv_recv_wr){.wr_id = at, .sg_list = &receives[at]}, NULL);
    pthread_create(&pair->thread, NULL, run, pair);
    return pair;
}

PUBLIC void pair_connect(struct pair *pair, struct pair *peer)
{
    locked(pair)->peer = peer;
    pthread_mutex_unlock(&lock);
}

PUBLIC void pair_fail(struct pair *pair)
{
    complete(locked(pair), 0, IBV_WC_FATAL_ERR, 0);
    pthread_mutex_unlock(&lock);
}

PUBLIC void pair_close(struct pair *pair)
{
    locked(pair)->is_closed = true;
    pthread_cond_broadcast(&posted);
    pthread_mutex_unlock(&lock);
    pthread_join(pair->thread, NULL);
    close(pair->events.fd);
}
