#include "transport/rpc/read_server.h"

#include <errno.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#define IDLE_MS 10000
#define STOP_MS 1000

struct server {
    int epoll_fd, stop_fd, ended_fd;
    const struct read_service *service;
    void *context;
    struct mutex mutex; /* for the rest */
    size_t threads, idle_threads, more_threads;
};

/* The memory of a thread. It is mapped, so only the pages count that its requests have needed. */
struct worker {
    struct server *server;
    size_t mapped_bytes;
    struct iovec error_part;
    unsigned char error[FRAME_HEADER_BYTES], control[FRAME_CONTROL_BYTES_MAX];
    _Alignas(PAGE_BYTES) unsigned char memory[];
};

/* --- one request --- */

/* Without a text, for which the receiver takes that of the code. */
static void answer_error(struct worker *worker, struct exchange *exchange, uint64_t request_id, int code)
{
    frame_encode(worker->error, &(struct frame){.kind = FRAME_ERROR, .status = code, .request_id = request_id});
    worker->error_part = (struct iovec){worker->error, sizeof worker->error};
    exchange->parts = &worker->error_part;
    exchange->count = 1;
    exchange->payload_bytes = 0;
}

/* It is counted before it is sent, so a client that has its answer finds it in the counters. */
static void make_answer(struct worker *worker, struct exchange *exchange)
{
    struct connection *connection = exchange->connection;
    struct connection_report *report = &connection->report;
    int64_t began_ns = now_ns();
    int code = worker->server->service->answer(worker->server->context, worker->memory, exchange);
    int64_t took_ns = now_ns() - began_ns;
    bool is_late = exchange->method >= 0 && took_ns >= exchange->frame.deadline_ms * NS_PER_MS;

    if (is_late)
        code = CODE_DEADLINE_EXCEEDED;
    if (code)
        answer_error(worker, exchange, exchange->frame.request_id, code);
    mutex_lock(&connection->mutex);
    if (code == CODE_DECLINED) {
        report->declined++;
    } else if (exchange->method < 0) {
        report->malformed++;
    } else {
        report->requests++;
        report->expired += is_late;
        timing_add(&report->timings[exchange->method], took_ns, code, exchange->payload_bytes);
    }
    mutex_unlock(&connection->mutex);
}

/* Returns the errno with which the connection ends, or 0. */
static int serve_request(struct worker *worker, struct connection *connection)
{
    int64_t deadline_ms = (connection->on_peer_since_ms = stream_now_ms()) + STALL_TIMEOUT_MS;
    struct exchange exchange = {.connection = connection, .control = worker->control, .method = -1};
    struct frame *frame = &exchange.frame;
    unsigned char header[FRAME_HEADER_BYTES];
    int error;

    if ((error = stream_receive(connection->stream, header, sizeof header, deadline_ms)))
        return error;
    if (!frame_decode(header, frame) || frame->kind != FRAME_REQUEST || !frame->request_id || frame->payload_bytes) {
        answer_error(worker, &exchange, 0, CODE_PROTOCOL_VIOLATION);
        stream_send(connection->stream, exchange.parts, exchange.count, 0);
        return EBADMSG;
    }
    if ((error = stream_receive(connection->stream, worker->control, frame->control_bytes, deadline_ms)))
        return error;
    connection->on_peer_since_ms = 0;
    make_answer(worker, &exchange);
    connection->on_peer_since_ms = stream_now_ms();
    return stream_send(connection->stream, exchange.parts, exchange.count, STALL_TIMEOUT_MS);
}

/* --- connections --- */

/* Gives it to the epoll, or after an error to Python. The caller must not touch it afterwards. */
static void hand_on(struct server *server, struct connection *connection, int operation, int error)
{
    struct pollfd watched = stream_watch(connection->stream);
    struct epoll_event event = {EPOLLONESHOT | (watched.events == POLLIN ? EPOLLIN : EPOLLOUT), {.ptr = connection}};

    mutex_lock(&connection->mutex);
    connection->on_peer_since_ms = 0;
    connection->is_busy = false;
    if (!error && epoll_ctl(server->epoll_fd, operation, watched.fd, &event))
        error = errno;
    if (error)
        epoll_ctl(server->epoll_fd, EPOLL_CTL_DEL, watched.fd, NULL);
    connection->report.error = error;
    mutex_unlock(&connection->mutex);
    if (error)
        eventfd_write(server->ended_fd, 1);
}

static void serve(struct worker *worker, struct connection *connection)
{
    atomic_exchange(&connection->is_busy, true); /* and so this thread sees what the one before it did */
    hand_on(worker->server, connection, EPOLL_CTL_MOD,
            stream_has_news(connection->stream) ? serve_request(worker, connection) : 0);
}

/* --- threads --- */

static void *work(void *argument);

static bool start_thread(struct server *server)
{
    size_t size = sizeof(struct worker) + server->service->memory_bytes;
    struct worker *worker = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    pthread_t thread;

    assert_not_held(&server->mutex);
    if (worker == MAP_FAILED)
        return false;
    worker->server = server;
    worker->mapped_bytes = size;
    if (thread_start(&thread, 0, work, worker)) {
        munmap(worker, worker->mapped_bytes);
        return false;
    }
    pthread_detach(thread);
    return true;
}

/* Starts a thread if none is idle, and the limit allows it. If that fails, the others do the work. */
static void ensure_idle_thread(struct server *server)
{
    bool is_needed;

    mutex_lock(&server->mutex);
    is_needed = !server->idle_threads && server->threads < READ_THREADS + server->more_threads;
    server->threads += is_needed;
    server->idle_threads += is_needed;
    mutex_unlock(&server->mutex);
    if (!is_needed || start_thread(server))
        return;
    mutex_lock(&server->mutex);
    server->threads--;
    server->idle_threads--;
    mutex_unlock(&server->mutex);
}

/* NULL: the thread has to end, and must not touch the server any more. */
static struct connection *wait_for_work(struct server *server)
{
    struct epoll_event event = {0};

    for (int timeout_ms = IDLE_MS;;) {
        int ready = epoll_wait(server->epoll_fd, &event, 1, timeout_ms);

        mutex_lock(&server->mutex);
        if (ready > 0 || server->idle_threads > 1)
            break;
        mutex_unlock(&server->mutex);
        timeout_ms = -1;
    }
    assert(server->idle_threads && server->idle_threads <= server->threads);
    server->idle_threads--;
    if (!event.data.ptr)
        server->threads--;
    mutex_unlock(&server->mutex);
    if (event.data.ptr)
        ensure_idle_thread(server);
    return event.data.ptr;
}

static void *work(void *argument)
{
    struct worker *worker = argument;
    struct server *server = worker->server;

    pthread_setname_np(pthread_self(), server->service->thread_name);
    for (struct connection *connection; (connection = wait_for_work(server));) {
        serve(worker, connection);
        mutex_lock(&server->mutex);
        server->idle_threads++;
        mutex_unlock(&server->mutex);
    }
    munmap(worker, worker->mapped_bytes);
    return NULL;
}

/* --- for Python --- */

static void destroy(struct server *server)
{
    int error = errno, fds[] = {server->epoll_fd, server->stop_fd, server->ended_fd};

    for (size_t at = 0; at < sizeof fds / sizeof *fds; at++)
        if (fds[at] >= 0)
            close(fds[at]);
    server->service->free_context(server->context);
    mutex_destroy(&server->mutex);
    free(server);
    errno = error;
}

struct server *server_new(const struct read_service *service, void *context, int *ended_fd)
{
    struct server *server = calloc(1, sizeof *server);

    if (!server) {
        service->free_context(context);
        errno = ENOMEM;
        return NULL;
    }
    server->service = service;
    server->context = context;
    mutex_init(&server->mutex);
    server->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    server->stop_fd = eventfd(0, EFD_CLOEXEC);
    *ended_fd = server->ended_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (server->epoll_fd >= 0 && server->stop_fd >= 0 && server->ended_fd >= 0 &&
        !epoll_ctl(server->epoll_fd, EPOLL_CTL_ADD, server->stop_fd, &(struct epoll_event){.events = EPOLLIN}))
        return server;
    destroy(server);
    return NULL;
}

static bool has_threads(struct server *server)
{
    size_t threads;

    mutex_lock(&server->mutex);
    threads = server->threads;
    mutex_unlock(&server->mutex);
    return threads;
}

bool server_stop(struct server *server)
{
    eventfd_write(server->stop_fd, 1);
    for (int64_t until_ms = stream_now_ms() + STOP_MS; has_threads(server); usleep(1000))
        if (stream_now_ms() > until_ms)
            return false;
    destroy(server);
    return true;
}

void *server_context(const struct server *server)
{
    return server->context;
}

void server_allow_threads(struct server *server, size_t more)
{
    mutex_lock(&server->mutex);
    server->more_threads = more;
    mutex_unlock(&server->mutex);
}

void server_add(struct server *server, struct connection *connection)
{
    ensure_idle_thread(server);
    hand_on(server, connection, EPOLL_CTL_ADD, has_threads(server) ? 0 : EAGAIN);
}

bool server_is_exhausted(struct server *server)
{
    bool is_exhausted;

    mutex_lock(&server->mutex);
    is_exhausted = !server->idle_threads;
    mutex_unlock(&server->mutex);
    return is_exhausted;
}
