/*
 * The states of the store that Python has pinned, and the service that answers from the newest. native.py describes
 * each function. A thread uses a state only while it makes an answer, so a slow peer pins nothing.
 */
#include "transport/rpc/read_module.h"

#include <fcntl.h>
#include <sys/eventfd.h>
#include <sys/mman.h>

#include "answers.h"

#define JOINED_BYTES_MAX 16384 /* a shorter reply is one record of TLS */

struct store {
    unsigned char *map;
    size_t map_bytes;
    int wanted_fd;
    int64_t wait_ns;
    struct mutex mutex; /* for the rest */
    pthread_cond_t changed;
    struct tree tree; /* the newest state, */
    uint64_t index; /* its last entry, */
    unsigned slot; /* and its place in ``users`` */
    unsigned users[READER_STATES_MAX];
    int64_t until_ns; /* it is not served afterwards */
    uint64_t missed; /* the lowest index for which a thread has waited in vain, until that is served */
};

struct worker {
    struct iovec parts[2];
    struct request request;
    struct answer answer;
};

static bool can_serve(const struct store *store, uint64_t index)
{
    assert_held(&store->mutex);
    return index <= store->index && now_ns() < store->until_ns;
}

/* Returns the slot of a state that includes this entry, or -1. Only the first requests wait for a node that is behind.
 */
static int take_state(struct store *store, uint64_t index, struct tree *tree)
{
    struct timespec deadline = as_timespec(now_ns() + store->wait_ns);
    int slot = -1;
    bool is_there;

    mutex_lock(&store->mutex);
    while (!(is_there = can_serve(store, index))) {
        eventfd_write(store->wanted_fd, 1);
        if (index >= store->missed)
            break;
        if (mutex_wait_until(&store->mutex, &store->changed, &deadline))
            store->missed = Py_MIN(store->missed, index);
    }
    if (is_there) {
        *tree = store->tree;
        slot = (int)store->slot;
        store->users[slot]++;
    }
    mutex_unlock(&store->mutex);
    return slot;
}

static void frame_reply(struct worker *worker, struct exchange *exchange)
{
    struct answer *answer = &worker->answer;
    size_t head_bytes = FRAME_HEADER_BYTES + answer->control_bytes;
    size_t joined_bytes = head_bytes + answer->payload_bytes <= JOINED_BYTES_MAX ? answer->payload_bytes : 0;

    frame_encode(answer->head, &(struct frame){.kind = FRAME_REPLY,
                                               .request_id = exchange->frame.request_id,
                                               .control_bytes = answer->control_bytes,
                                               .payload_bytes = answer->payload_bytes});
    memcpy(answer->head + head_bytes, answer->payload, joined_bytes);
    worker->parts[0] = (struct iovec){answer->head, head_bytes + joined_bytes};
    worker->parts[1] = (struct iovec){answer->payload, answer->payload_bytes};
    exchange->parts = worker->parts;
    exchange->count = joined_bytes == answer->payload_bytes ? 1 : 2;
    exchange->payload_bytes = answer->payload_bytes;
}

static int serve_read(void *context, void *memory, struct exchange *exchange)
{
    struct store *store = context;
    struct worker *worker = memory;
    struct tree tree;
    int slot, code = request_decode(&worker->request, &exchange->frame, exchange->control);

    if (code)
        return code;
    exchange->method = (int)worker->request.method;
    if ((slot = take_state(store, worker->request.index, &tree)) < 0)
        return CODE_DECLINED;
    code = answer_make(&worker->answer, &worker->request, tree);
    mutex_lock(&store->mutex);
    store->users[slot]--;
    mutex_unlock(&store->mutex);
    if (!code)
        frame_reply(worker, exchange);
    return code;
}

static void free_store(void *context)
{
    struct store *store = context;

    if (store->map != MAP_FAILED)
        munmap(store->map, store->map_bytes);
    if (store->wanted_fd >= 0)
        close(store->wanted_fd);
    pthread_cond_destroy(&store->changed);
    mutex_destroy(&store->mutex);
    free(store);
}

static const struct read_service service = {"shoal-read", sizeof(struct worker), serve_read, free_store};

/* --- for Python --- */

static int as_store(PyObject *capsule, struct store **store)
{
    struct served served;

    *store = as_server(capsule, &served) ? server_context(served.server) : NULL;
    return *store != NULL;
}

static PyObject *start(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    unsigned long long map_bytes;
    pthread_condattr_t attributes;
    struct store *store;
    int fd, wait_ms;

    if (!PyArg_ParseTuple(arguments, "iKi", &fd, &map_bytes, &wait_ms))
        return NULL;
    if (!(store = malloc(sizeof *store)))
        return PyErr_NoMemory();
    *store = (struct store){.map_bytes = map_bytes, .wait_ns = wait_ms * NS_PER_MS, .missed = UINT64_MAX};
    mutex_init(&store->mutex);
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
    pthread_cond_init(&store->changed, &attributes);
    pthread_condattr_destroy(&attributes);
    store->map = mmap(NULL, map_bytes, PROT_READ, MAP_SHARED, fd, 0);
    store->wanted_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (store->map == MAP_FAILED || store->wanted_fd < 0) {
        PyErr_SetFromErrno(PyExc_OSError);
        free_store(store);
        return NULL;
    }
    madvise(store->map, map_bytes, MADV_RANDOM);
    return read_module_start(&service, store);
}

static PyObject *wanted_fd(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct store *store;

    return as_store(capsule, &store) ? PyLong_FromLong(store->wanted_fd) : NULL;
}

static void announce(struct store *store)
{
    if (can_serve(store, store->missed))
        store->missed = UINT64_MAX;
    pthread_cond_broadcast(&store->changed);
}

static PyObject *publish(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    unsigned long long index, page_bytes, pages, root;
    struct store *store;
    unsigned slot;

    if (!PyArg_ParseTuple(arguments, "O&IKKKK", as_store, &store, &slot, &index, &page_bytes, &pages, &root))
        return NULL;
    if (slot >= READER_STATES_MAX || page_bytes < PAGE_BYTES || pages > store->map_bytes / page_bytes)
        return PyErr_Format(PyExc_ValueError, "slot %u, with %llu pages of %llu bytes", slot, pages, page_bytes);
    mutex_lock(&store->mutex);
    store->tree = (struct tree){store->map, page_bytes, pages, root, false, NULL};
    store->index = index;
    store->slot = slot;
    announce(store);
    mutex_unlock(&store->mutex);
    Py_RETURN_NONE;
}

static PyObject *serve_for(PyObject *Py_UNUSED(module), PyObject *arguments)
{
    struct store *store;
    int time_ms;

    if (!PyArg_ParseTuple(arguments, "O&i", as_store, &store, &time_ms))
        return NULL;
    mutex_lock(&store->mutex);
    store->until_ns = now_ns() + time_ms * NS_PER_MS;
    announce(store);
    mutex_unlock(&store->mutex);
    Py_RETURN_NONE;
}

static PyObject *used_slots(PyObject *Py_UNUSED(module), PyObject *capsule)
{
    struct store *store;
    unsigned used = 0;

    if (!as_store(capsule, &store))
        return NULL;
    mutex_lock(&store->mutex);
    for (unsigned slot = 0; slot < READER_STATES_MAX; slot++)
        if (store->users[slot] || slot == store->slot)
            used |= 1u << slot;
    mutex_unlock(&store->mutex);
    return PyLong_FromLong(used);
}

static PyMethodDef methods[] = {
    METHOD(start, METH_VARARGS),     METHOD(wanted_fd, METH_O),  METHOD(publish, METH_VARARGS),
    METHOD(serve_for, METH_VARARGS), METHOD(used_slots, METH_O), {0},
};

static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_store_reads", .m_size = -1,
                                        .m_methods = methods};

PyMODINIT_FUNC PyInit__store_reads(void)
{
    return read_module_create(&definition);
}
