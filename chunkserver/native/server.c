#include "server.h"

#include <errno.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#include "messages.h"
#include "transport/native/threads.h"
#include "transport/native/constants.h"

#define IDLE_MS 10000
#define STOP_MS 1000

struct server {
    int epoll_fd, stop_fd, ended_fd;
    struct mutex mutex; /* for the rest */
    size_t threads, idle_threads, disk_count;
    struct disk *disks[DISKS_MAX];
};

/* The memory of a thread. It is mapped, so only the pages count that its requests have needed. */
struct worker {
    struct record_buffers buffers;
    struct server *server;
    struct answer answer;
    struct request request;
};

/* --- one request --- */

static bool is_allowed(struct connection *connection, const struct request *request)
{
    bool allowed = true;

    mutex_lock(&connection->mutex);
    for (size_t at = 0; !connection->is_unlimited && allowed && at < request->count; at++)
        allowed = permits_allow(connection->permits, request->permits[at], request->reads[at].range.chunk);
    mutex_unlock(&connection->mutex);
    return allowed;
}

static struct disk *take_disk(struct server *server, uint64_t target)
{
    struct disk *disk = NULL;

    mutex_lock(&server->mutex);
    for (size_t at = 0; target && !disk && at < server->disk_count; at++)
        if (server->disks[at]->target == target)
            disk = disk_retain(server->disks[at]);
    mutex_unlock(&server->mutex);
    return disk;
}

static enum code carry_out(struct worker *worker, struct connection *connection)
{
    struct request *request = &worker->request;
    struct disk *disk;
    enum code code;

    if (!request->frame.deadline_ms)
        return DEADLINE_EXCEEDED;
    if (!is_allowed(connection, request) || !(disk = take_disk(worker->server, request->target)))
        return DECLINED;
    if (request->frame.method == METHOD_GET)
        code = records_get(disk, request->reads, &worker->buffers) ? request->reads->code : DECLINED;
    else
        code = records_get_many(disk, request->reads, request->count, &worker->buffers) ? OK : DECLINED;
    disk_release(disk);
    return code;
}

/* It is counted before it is sent, so a client that has its answer finds it in the counters. */
static void make_answer(struct worker *worker, struct connection *connection)
{
    struct connection_report *report = &connection->report;
    struct request *request = &worker->request;
    int64_t began_ns = now_ns();
    enum code decoded = request_decode(request), code = decoded ? decoded : carry_out(worker, connection);
    bool is_late = !decoded && now_ns() - began_ns > request->frame.deadline_ms * NS_PER_MS;

    if (is_late)
        code = DEADLINE_EXCEEDED;
    if (code)
        answer_error(&worker->answer, request->frame.request_id, code);
    else
        answer_reply(&worker->answer, request);
    mutex_lock(&connection->mutex);
    if (code == DECLINED) {
        report->declined++;
    } else if (decoded) {
        report->malformed++;
    } else {
        report->requests++;
        report->expired += is_late;
        timing_add(request->frame.method == METHOD_GET ? &report->get : &report->get_many, now_ns() - began_ns, code,
                   worker->answer.frame.payload_bytes);
    }
    mutex_unlock(&connection->mutex);
}

/* Returns the errno with which the connection ends, or 0. */
static int serve_request(struct worker *worker, struct connection *connection)
{
    int64_t deadline_ms = (connection->on_peer_since_ms = stream_now_ms()) + STALL_TIMEOUT_MS;
    struct frame *frame = &worker->request.frame;
    struct answer *answer = &worker->answer;
    unsigned char header[FRAME_HEADER_BYTES];
    int error;

    if ((error = stream_receive(connection->stream, header, sizeof header, deadline_ms)))
        return error;
    if (!frame_decode(header, frame) || frame->kind != FRAME_REQUEST || !frame->request_id || frame->payload_bytes) {
        answer_error(answer, 0, PROTOCOL_VIOLATION);
        stream_send(connection->stream, answer->parts, answer->count, 0);
        return EBADMSG;
    }
    if ((error = stream_receive(connection->stream, worker->request.control, frame->control_bytes, deadline_ms)))
        return error;
    connection->on_peer_since_ms = 0;
    make_answer(worker, connection);
    connection->on_peer_since_ms = stream_now_ms();
    return stream_send(connection->stream, answer->parts, answer->count, STALL_TIMEOUT_MS);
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
    struct worker *worker = mmap(NULL, sizeof *worker, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    pthread_t thread;

    assert_not_held(&server->mutex);
    if (worker == MAP_FAILED)
        return false;
    worker->server = server;
    if (thread_start(&thread, 0, work, worker)) {
        munmap(worker, sizeof *worker);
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
    is_needed = !server->idle_threads && server->threads < SPARE_THREADS + server->disk_count * DISK_VISITS_MAX;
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

    pthread_setname_np(pthread_self(), "shoal-get");
    for (struct connection *connection; (connection = wait_for_work(server));) {
        serve(worker, connection);
        mutex_lock(&server->mutex);
        server->idle_threads++;
        mutex_unlock(&server->mutex);
    }
    munmap(worker, sizeof *worker);
    return NULL;
}

/* --- for Python --- */

static void destroy(struct server *server)
{
    int error = errno, fds[] = {server->epoll_fd, server->stop_fd, server->ended_fd};

    for (size_t at = 0; at < sizeof fds / sizeof *fds; at++)
        if (fds[at] >= 0)
            close(fds[at]);
    mutex_destroy(&server->mutex);
    free(server);
    errno = error;
}

struct server *server_new(int *ended_fd)
{
    struct server *server = calloc(1, sizeof *server);

    if (!server)
        return NULL;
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
    server_set_disks(server, NULL, 0);
    eventfd_write(server->stop_fd, 1);
    for (int64_t until_ms = stream_now_ms() + STOP_MS; has_threads(server); usleep(1000))
        if (stream_now_ms() > until_ms)
            return false;
    destroy(server);
    return true;
}

void server_set_disks(struct server *server, struct disk *const *disks, size_t count)
{
    struct disk *old[DISKS_MAX];
    size_t old_count = server->disk_count; /* only this thread changes them */

    for (size_t at = 0; at < old_count; at++)
        old[at] = server->disks[at];
    mutex_lock(&server->mutex);
    for (size_t at = 0; at < count; at++)
        server->disks[at] = disk_retain(disks[at]);
    server->disk_count = count;
    mutex_unlock(&server->mutex);
    for (size_t at = 0; at < old_count; at++)
        disk_release(old[at]);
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
