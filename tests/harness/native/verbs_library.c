/*
 * Stands in for libibverbs, by LD_PRELOAD, below the real pyverbs and the real extension. Each call can be made to
 * fail, and the driver can be unloaded as mlx5's can: commands then give EIO, and queues fall silent.
 *
 * Of its three devices one cannot be opened, one has no GID table, and the last has two ports. Work is carried out when
 * it is posted. Objects are never freed, so a use of one that was destroyed, or whose context was closed, fails an
 * assertion.
 */
#include <assert.h>
#include <infiniband/verbs.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <unistd.h>

#undef ibv_query_port
#undef ibv_reg_mr

#define RING 2048
#define OBJECTS_MAX 65536
#define VECTORS 4
#define QUEUE(type)          \
    struct {                 \
        type items[RING];    \
        unsigned first, end; \
    }
#define HAS(queue) ((queue).first != (queue).end)
#define PUSH(queue) (queue).items[(assert((queue).end - (queue).first < RING), (queue).end++ % RING)]
#define POP(queue) (queue).items[(queue).first++ % RING]
#define LOCKED __attribute__((cleanup(unlock))) int locked = pthread_mutex_lock(&lock)

struct receive {
    uint64_t id, address;
};

struct object {
    union {
        struct ibv_context context;
        struct ibv_pd pd;
        struct ibv_mr mr;
        struct ibv_comp_channel channel;
        struct ibv_cq cq;
        struct ibv_srq srq;
        struct ibv_qp qp;
    };
    struct object *of; /* its context */
    struct object *peer;
    unsigned load; /* of the driver, under which the context was opened */
    bool is_destroyed, is_armed, is_channel;
    union {
        QUEUE(struct receive) receives;
        QUEUE(struct ibv_wc) completions;
        QUEUE(struct ibv_qp *) events;
    };
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct ibv_device devices[] = {{.name = "broken0"}, {.name = "bare0"}, {.name = "sim0"}};
static struct object *objects[OBJECTS_MAX];
static unsigned objects_count, load;
static bool is_unloaded;
static struct count {
    char name[32];
    int calls, failing;
} counts[64];

/* For the test. */
int shared_queues = 1, open_contexts, used_vectors;

static void unlock(const int *locked)
{
    pthread_mutex_unlock(&lock);
}

static struct count *count_of(const char *name)
{
    struct count *count = counts;

    while (*count->name && strcmp(count->name, name) != 0)
        count++;
    snprintf(count->name, sizeof count->name, "%s", name);
    return count;
}

static struct object *used(void *address)
{
    struct object *object = address;

    assert(!object->is_destroyed && !object->of->is_destroyed);
    return object;
}

static bool is_gone(void *object)
{
    return used(object)->of->load != load;
}

/* Returns EIO or 0. ``object`` NULL: the call does not go to the kernel for an object. */
static int fails(const char *name, void *object)
{
    struct count *count = count_of(name);

    return errno = ++count->calls == count->failing || (object && is_gone(object)) ? EIO : 0;
}

static struct object *make(const char *name, void *parent)
{
    struct object *object = fails(name, parent) ? NULL : calloc(1, sizeof *object);

    if (object) {
        assert(objects_count < OBJECTS_MAX);
        object->of = parent ? used(parent)->of : object;
        objects[objects_count++] = object;
    }
    return object;
}

static int destroy(const char *name, void *object)
{
    LOCKED;

    if (!fails(name, object))
        used(object)->is_destroyed = true;
    return errno;
}

/* --- for the test --- */

/* Begins to count again. The call of this name with this number will fail. */
void fail_once(const char *name, int number)
{
    LOCKED;

    memset(counts, 0, sizeof counts);
    count_of(name)->failing = number;
}

int calls(const char *name)
{
    LOCKED;

    return count_of(name)->calls;
}

void set_driver(bool is_loaded)
{
    LOCKED;

    is_unloaded = !is_loaded;
    load += is_unloaded;
    for (unsigned at = 0; is_unloaded && at < objects_count; at++)
        if (objects[at]->is_channel && !objects[at]->is_destroyed)
            eventfd_write(objects[at]->channel.fd, 1);
}

/* --- queues --- */

static void complete(struct ibv_cq *queue, uint64_t id, enum ibv_wc_status status, uint32_t size)
{
    struct object *object = used(queue);

    PUSH(object->completions) = (struct ibv_wc){.wr_id = id, .status = status, .byte_len = size};
    if (object->is_armed)
        eventfd_write(queue->channel->fd, 1);
    object->is_armed = false;
}

static enum ibv_wc_status carry_out(struct object *peer, const struct ibv_send_wr *request)
{
    void *local = (void *)request->sg_list->addr, *remote = (void *)request->wr.rdma.remote_addr;
    bool is_read = request->opcode == IBV_WR_RDMA_READ;

    if (peer->is_destroyed || peer->of->is_destroyed || peer->qp.state != IBV_QPS_RTS)
        return IBV_WC_RETRY_EXC_ERR;
    if (request->opcode == IBV_WR_SEND) {
        struct object *queue = peer->qp.srq ? used(peer->qp.srq) : peer;

        if (!HAS(queue->receives))
            return IBV_WC_RNR_RETRY_EXC_ERR;
        struct receive receive = POP(queue->receives);

        remote = (void *)receive.address;
        complete(peer->qp.recv_cq, receive.id, IBV_WC_SUCCESS, request->sg_list->length);
    }
    memcpy(is_read ? local : remote, is_read ? remote : local, request->sg_list->length);
    return IBV_WC_SUCCESS;
}

static int post_send(struct ibv_qp *qp, struct ibv_send_wr *request, struct ibv_send_wr **bad)
{
    LOCKED;

    if (fails("post_send", NULL))
        return EIO;
    for (; request && !is_gone(qp); request = request->next) {
        enum ibv_wc_status status = carry_out(used(qp)->peer, request);

        if (status || request->send_flags & IBV_SEND_SIGNALED)
            complete(qp->send_cq, request->wr_id, status, 0);
    }
    return 0;
}

static int post(const char *name, void *queue, const struct ibv_recv_wr *request)
{
    LOCKED;
    struct object *object = used(queue);

    if (fails(name, NULL))
        return EIO;
    PUSH(object->receives) = (struct receive){request->wr_id, request->sg_list->addr};
    return 0;
}

static int post_recv(struct ibv_qp *qp, struct ibv_recv_wr *request, struct ibv_recv_wr **bad)
{
    return post("post_recv", qp, request);
}

static int post_srq_recv(struct ibv_srq *srq, struct ibv_recv_wr *request, struct ibv_recv_wr **bad)
{
    return post("post_srq_recv", srq, request);
}

static int poll_cq(struct ibv_cq *cq, int room, struct ibv_wc *completions)
{
    LOCKED;
    struct object *queue = used(cq);
    int count = 0;

    if (fails("poll_cq", NULL))
        return -EIO;
    while (count < room && HAS(queue->completions))
        completions[count++] = POP(queue->completions);
    return count;
}

static int req_notify_cq(struct ibv_cq *cq, int solicited_only)
{
    LOCKED;

    used(cq)->is_armed = !fails("req_notify_cq", NULL);
    return errno;
}

int ibv_get_cq_event(struct ibv_comp_channel *channel, struct ibv_cq **cq, void **context)
{
    LOCKED;

    return fails("get_cq_event", channel) ? -1 : eventfd_read(channel->fd, &(eventfd_t){0});
}

void ibv_ack_cq_events(struct ibv_cq *cq, unsigned count)
{
}

int ibv_get_async_event(struct ibv_context *context, struct ibv_async_event *event)
{
    LOCKED;
    struct object *object = used(context);

    if (fails("get_async_event", context) || eventfd_read(context->async_fd, &(eventfd_t){0}))
        return -1;
    *event = (struct ibv_async_event){.element.qp = POP(object->events), .event_type = IBV_EVENT_QP_LAST_WQE_REACHED};
    return 0;
}

void ibv_ack_async_event(struct ibv_async_event *event)
{
}

/* --- devices --- */

struct ibv_device **ibv_get_device_list(int *count)
{
    static struct ibv_device *list[] = {&devices[0], &devices[1], &devices[2], NULL};
    LOCKED;

    *count = is_unloaded ? 0 : 3;
    return fails("get_device_list", NULL) ? NULL : list;
}

void ibv_free_device_list(struct ibv_device **list)
{
}

__be64 ibv_get_device_guid(struct ibv_device *device)
{
    return 0;
}

int ibv_get_device_index(struct ibv_device *device)
{
    return (int)(device - devices);
}

struct ibv_context *ibv_open_device(struct ibv_device *device)
{
    LOCKED;
    struct object *object = device == &devices[0] ? NULL : make("open_device", NULL);

    if (!object)
        return NULL;
    object->load = load;
    object->context = (struct ibv_context){
        .device = device,
        .ops = {.poll_cq = poll_cq,
                .req_notify_cq = req_notify_cq,
                .post_srq_recv = post_srq_recv,
                .post_send = post_send,
                .post_recv = post_recv},
        .async_fd = eventfd(0, EFD_SEMAPHORE),
        .num_comp_vectors = VECTORS,
    };
    open_contexts++;
    return &object->context;
}

int ibv_close_device(struct ibv_context *context)
{
    LOCKED;

    if (fails("close_device", NULL))
        return -1;
    used(context)->is_destroyed = true;
    open_contexts--;
    return close(context->async_fd);
}

int ibv_query_device(struct ibv_context *context, struct ibv_device_attr *attributes)
{
    LOCKED;

    *attributes = (struct ibv_device_attr){.phys_port_cnt = 2, .max_srq = shared_queues != 0};
    return fails("query_device", context);
}

int ibv_query_port(struct ibv_context *context, uint8_t number, struct _compat_ibv_port_attr *compatible)
{
    LOCKED;
    struct ibv_port_attr *port = (struct ibv_port_attr *)compatible;

    port->state = IBV_PORT_ACTIVE;
    port->active_mtu = IBV_MTU_4096;
    port->gid_tbl_len = context->device == &devices[2];
    port->link_layer = IBV_LINK_LAYER_ETHERNET;
    return fails("query_port", context);
}

/* 127.0.0.1 and 127.0.0.2, one on each port. */
ssize_t _ibv_query_gid_table(struct ibv_context *context, struct ibv_gid_entry *entries, size_t room, uint32_t flags,
                             size_t size)
{
    LOCKED;

    if (fails("query_gid_table", context) || room < 2)
        return errno ? -errno : -EINVAL;
    for (uint8_t port = 1; port <= 2; port++)
        entries[port - 1] = (struct ibv_gid_entry){
            .gid.raw = {[10] = 0xff, 0xff, 127, 0, 0, port}, .port_num = port, .gid_type = IBV_GID_TYPE_ROCE_V2};
    return 2;
}

/* --- objects --- */

struct ibv_pd *ibv_alloc_pd(struct ibv_context *context)
{
    LOCKED;

    return (struct ibv_pd *)make("alloc_pd", context);
}

struct ibv_mr *ibv_reg_mr_iova2(struct ibv_pd *pd, void *address, size_t length, uint64_t iova, unsigned access)
{
    LOCKED;

    return (struct ibv_mr *)make("reg_mr", pd);
}

struct ibv_mr *ibv_reg_mr(struct ibv_pd *pd, void *address, size_t length, int access)
{
    return ibv_reg_mr_iova2(pd, address, length, 0, 0);
}

struct ibv_comp_channel *ibv_create_comp_channel(struct ibv_context *context)
{
    LOCKED;
    struct object *object = make("create_comp_channel", context);

    if (object) {
        object->is_channel = true;
        object->channel = (struct ibv_comp_channel){context, eventfd(0, EFD_SEMAPHORE), 0};
    }
    return (struct ibv_comp_channel *)object;
}

struct ibv_cq *ibv_create_cq(struct ibv_context *context, int room, void *own, struct ibv_comp_channel *channel,
                             int vector)
{
    LOCKED;
    struct object *object = make("create_cq", context);

    assert(vector >= 0 && vector < VECTORS);
    used_vectors |= 1 << vector;
    if (object)
        object->cq = (struct ibv_cq){.context = context, .channel = channel};
    return (struct ibv_cq *)object;
}

/* ``shared_queues`` negative: the device claims to have them. */
struct ibv_srq *ibv_create_srq(struct ibv_pd *pd, struct ibv_srq_init_attr *attributes)
{
    LOCKED;
    struct object *object = shared_queues > 0 ? make("create_srq", pd) : NULL;

    if (object)
        object->srq.context = &object->of->context;
    else if (shared_queues <= 0)
        errno = shared_queues ? EOPNOTSUPP : EINVAL;
    return (struct ibv_srq *)object;
}

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *attributes)
{
    LOCKED;
    struct object *object = make("create_qp", pd);

    if (object)
        object->qp = (struct ibv_qp){.context = &object->of->context,
                                     .send_cq = attributes->send_cq,
                                     .recv_cq = attributes->recv_cq,
                                     .srq = attributes->srq,
                                     .qp_num = objects_count,
                                     .qp_type = IBV_QPT_RC};
    return (struct ibv_qp *)object;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *attributes, int mask)
{
    LOCKED;
    struct object *object = used(qp);

    if (fails("modify_qp", qp))
        return EIO;
    qp->state = attributes->qp_state;
    if (mask & IBV_QP_DEST_QPN)
        object->peer = objects[attributes->dest_qp_num - 1];
    if (qp->state == IBV_QPS_ERR && qp->srq) {
        PUSH(object->of->events) = qp;
        eventfd_write(qp->context->async_fd, 1);
    }
    return 0;
}

int ibv_destroy_qp(struct ibv_qp *qp)
{
    return destroy("destroy_qp", qp);
}

int ibv_destroy_srq(struct ibv_srq *srq)
{
    return destroy("destroy_srq", srq);
}

int ibv_destroy_cq(struct ibv_cq *cq)
{
    return destroy("destroy_cq", cq);
}

int ibv_destroy_comp_channel(struct ibv_comp_channel *channel)
{
    return destroy("destroy_comp_channel", channel) ? EIO : close(channel->fd);
}

int ibv_dereg_mr(struct ibv_mr *mr)
{
    return destroy("dereg_mr", mr);
}

int ibv_dealloc_pd(struct ibv_pd *pd)
{
    return destroy("dealloc_pd", pd);
}
