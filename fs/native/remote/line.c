#define _GNU_SOURCE
#include "remote/line.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "remote/tls.h"

/* It lies on the stack of the thread that waits for it. */
struct call {
    struct call *next;
    struct get *get;
    uint64_t id;
    int64_t late_ms;
    enum { WAITING, REPLIED, REFUSED } outcome;
    pthread_cond_t changed;
};

struct line {
    int fd;
    unsigned timeout_ms;
    atomic_uint users;
    _Atomic uint64_t replies;
    _Atomic enum line_state state; /* changes once, with the lock held */
    pthread_mutex_t lock;          /* protects the rest, and the calls' buffers; never held while waiting for the server */
    struct tls *tls;               /* NULL: there is none, or the line was closed */
    struct call *calls;            /* those without an answer, oldest first. Invariant: none once the line has ended */
    uint64_t last_id;
    bool has_receiver;
};

static int64_t now_ms(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* --- with the lock held ------------------------------------------------------------------------------------------- */

static void settle(struct line *line, struct call *call, bool is_replied)
{
    struct call **link = &line->calls;

    while (*link != call)
        link = &(*link)->next;
    *link = call->next;
    call->outcome = is_replied ? REPLIED : REFUSED;
    line->replies += is_replied;
    pthread_cond_signal(&call->changed);
}

static void end(struct line *line, enum line_state why)
{
    if (line->state != LINE_OPEN)
        return;
    line->state = why;
    shutdown(line->fd, SHUT_RDWR); /* which wakes the receiver */
    while (line->calls)
        settle(line, line->calls, false);
}

/* Releases the lock while it waits. False: the line has ended, and ``buffer`` may be gone with its call. */
static bool receive(struct line *line, void *buffer, size_t size)
{
    while (size && line->state == LINE_OPEN) {
        ssize_t count = line->tls ? tls_receive(line->tls, buffer, size) : recv(line->fd, buffer, size, 0);
        int64_t left_ms;

        if (count > 0) {
            buffer = (char *)buffer + count;
            size -= (size_t)count;
        } else if (!count || errno != EAGAIN) {
            end(line, LINE_CLOSED);
        } else if ((left_ms = line->calls->late_ms - now_ms()) <= 0) {
            end(line, LINE_LATE);
        } else {
            pthread_mutex_unlock(&line->lock);
            poll(&(struct pollfd){line->fd, POLLIN, 0}, 1, (int)left_ms);
            pthread_mutex_lock(&line->lock);
        }
    }
    return line->state == LINE_OPEN;
}

/* Receives the reply to any of the calls. */
static void receive_answer(struct line *line)
{
    unsigned char header[HEADER_BYTES];
    struct answer answer;
    struct call *call;

    if (!receive(line, header, sizeof header))
        return;
    call = decode_answer(header, &answer) ? line->calls : NULL;
    while (call && call->id != answer.id)
        call = call->next;
    if (!call || answer.payload_bytes != (answer.is_error ? 0 : call->get->size)) {
        end(line, LINE_GARBLED);
        return;
    }
    call->get->control_bytes = answer.control_bytes;
    if (receive(line, call->get->control, answer.control_bytes) && receive(line, call->get->blocks, answer.payload_bytes))
        settle(line, call, !answer.is_error);
}

/* The requests of all threads fit into any socket buffer, so a partial send means that the connection is broken. */
static void send_request(struct line *line, const struct call *call)
{
    const struct get *get = call->get;
    unsigned char frame[GET_BYTES_MAX];
    /* A slow server must hit this side's timeout, which ends the line, instead of refusing each call late. */
    size_t size = encode_get(frame, call->id, 2 * line->timeout_ms, get->copy, get->offset, get->size);

    if ((line->tls ? tls_send(line->tls, frame, size) : send(line->fd, frame, size, MSG_NOSIGNAL)) != (ssize_t)size)
        end(line, LINE_CLOSED);
}

static void carry_out(struct line *line, struct call *call)
{
    struct call **last = &line->calls;

    while (*last)
        last = &(*last)->next;
    *last = call;
    call->id = ++line->last_id;
    call->late_ms = now_ms() + line->timeout_ms;
    send_request(line, call);
    while (call->outcome == WAITING) {
        if (line->has_receiver) {
            pthread_cond_wait(&call->changed, &line->lock);
        } else {
            line->has_receiver = true;
            receive_answer(line);
            line->has_receiver = false;
        }
    }
    if (line->calls && !line->has_receiver)
        pthread_cond_signal(&line->calls->changed); /* that thread receives next */
}

/* --- for any thread ----------------------------------------------------------------------------------------------- */

bool line_get(struct line *line, struct get *get)
{
    struct call call = {.get = get, .outcome = WAITING, .changed = PTHREAD_COND_INITIALIZER};

    pthread_mutex_lock(&line->lock);
    if (line->state == LINE_OPEN)
        carry_out(line, &call);
    pthread_mutex_unlock(&line->lock);
    pthread_cond_destroy(&call.changed);
    return call.outcome == REPLIED;
}

enum line_state line_state(const struct line *line)
{
    return line->state;
}

uint64_t line_replies(const struct line *line)
{
    return line->replies;
}

void line_use(struct line *line)
{
    line->users++;
}

void line_release(struct line *line)
{
    if (!--line->users) {
        close(line->fd);
        pthread_mutex_destroy(&line->lock);
        free(line);
    }
}

/* --- for the serving thread --------------------------------------------------------------------------------------- */

struct line *line_new(int fd, const void *finished, size_t finished_size, unsigned timeout_ms)
{
    struct line *line = calloc(1, sizeof *line);

    if (!line || (line->fd = fcntl(fd, F_DUPFD_CLOEXEC, 0)) < 0) {
        free(line);
        return NULL;
    }
    line->timeout_ms = timeout_ms;
    line->users = 1;
    pthread_mutex_init(&line->lock, NULL);
    if (finished_size && !(line->tls = tls_take(finished, finished_size, line->fd))) {
        line_release(line);
        return NULL;
    }
    return line;
}

void line_close(struct line *line)
{
    pthread_mutex_lock(&line->lock);
    end(line, LINE_CLOSED);
    if (line->tls)
        tls_release(line->tls);
    line->tls = NULL;
    pthread_mutex_unlock(&line->lock);
}
