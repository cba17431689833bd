#include "poller.h"

#include <structmember.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>

#include "transport/wire/wire.h"

#define EVENTS_MAX 4096 /* of a round; epoll serves the rest first in the next one */
#define BATCH_MAX 256 /* transfers for which the interpreter's lock is released once */

static struct transfer *transfer_of(struct socket *socket, enum direction direction)
{
    return direction == SENDING ? &socket->out : &socket->in;
}

/* Whether it would move bytes if the kernel had some, or room for them. */
static bool is_willing(struct socket *socket, enum direction direction)
{
    const struct transfer *transfer = transfer_of(socket, direction);

    if (transfer->has_thread || transfer->has_ended || socket->error)
        return false;
    return direction == SENDING ? socket->head != NULL : !socket->is_paused;
}

static bool can_move(struct socket *socket, enum direction direction)
{
    return is_willing(socket, direction) && transfer_of(socket, direction)->is_ready;
}

static bool has_work(struct socket *socket)
{
    return socket->news || can_move(socket, SENDING) || can_move(socket, RECEIVING);
}

/* Without events it leaves the set, because epoll reports a hang-up unasked. */
static void watch_for(struct socket *socket, uint32_t events)
{
    struct epoll_event event = {.events = events, .data.fd = socket->in.fd};
    int change = events ? EPOLL_CTL_MOD : EPOLL_CTL_DEL;

    if (events == socket->watched)
        return;
    if (!epoll_ctl(socket->poller->fd, socket->watched ? change : EPOLL_CTL_ADD, socket->in.fd, &event) || !events) {
        socket->watched = events;
        return;
    }
    socket->error = errno;
    socket->news |= NEWS_OUTPUT;
}

static void set_busy(struct socket *socket, bool is_busy)
{
    if (is_busy && !socket->is_busy)
        TAILQ_INSERT_TAIL(&socket->poller->busy, socket, link);
    else if (!is_busy && socket->is_busy)
        TAILQ_REMOVE(&socket->poller->busy, socket, link);
    socket->is_busy = is_busy;
}

void poller_update(struct socket *socket)
{
    struct poller *poller = socket->poller;
    bool lacks_room = is_willing(socket, SENDING) && !socket->out.is_ready;

    watch_for(socket, (is_willing(socket, RECEIVING) ? EPOLLIN : 0) | (lacks_room ? EPOLLOUT : 0));
    set_busy(socket, has_work(socket) || socket->in.has_thread || socket->out.has_thread);
    if (!poller->is_in_round && !poller->is_woken && has_work(socket))
        poller->is_woken = !eventfd_write(poller->wake, 1);
}

/* --- moving bytes --- */

static void drop_head(struct socket *socket)
{
    struct part *part = socket->head;

    socket->head = part->next;
    socket->queued_bytes -= part->buffer.len;
    socket->answer_bytes -= part->is_answer ? part->buffer.len : 0;
    PyBuffer_Release(&part->buffer);
    free(part);
}

/* Gives the transfer its buffers. True: the caller makes a step. False: they are large, and a thread has them. */
static bool begin_move(struct socket *socket, enum direction direction)
{
    struct transfer *transfer = transfer_of(socket, direction);
    struct poller *poller = socket->poller;
    size_t size = socket->queued_bytes;

    transfer->moved_bytes = 0;
    if (direction == RECEIVING) {
        transfer->room = decoder_room(wire_decoder(socket->wire));
        size = transfer->room.left;
    } else {
        transfer->first = socket->head;
        transfer->last = socket->tail;
        socket->is_behind |= size >= JOB_BYTES_MIN;
    }
    if (size < JOB_BYTES_MIN || poller->threads >= poller->threads_max || !transfer_start(transfer, poller->wake))
        return true;
    poller->threads++;
    return false;
}

static void end_move(struct socket *socket, enum direction direction)
{
    if (direction == RECEIVING) {
        decoder_received(wire_decoder(socket->wire), socket->in.moved_bytes);
        socket->news |= (socket->in.moved_bytes ? NEWS_INPUT : 0) | (socket->in.has_ended ? NEWS_END : 0);
        return;
    }
    socket->sent_bytes += socket->out.moved_bytes;
    /* The queue is not empty while records are unsent. */
    while (socket->head && !socket->head->unsent.left && (socket->head->next || !socket->out.cipher.left))
        drop_head(socket);
    if (socket->is_behind || socket->head || socket->out.has_ended)
        socket->news |= NEWS_OUTPUT;
    socket->is_behind = socket->head != NULL;
}

static void join(struct socket *socket, enum direction direction)
{
    transfer_join(transfer_of(socket, direction));
    socket->poller->threads--;
    end_move(socket, direction);
}

static void step(struct poller *poller, struct socket **sockets, size_t count, enum direction direction)
{
    struct transfer *transfers[BATCH_MAX];

    if (!count)
        return;
    for (size_t i = 0; i < count; i++)
        transfers[i] = transfer_of(sockets[i], direction);
    Py_BEGIN_ALLOW_THREADS
    crew_step(&poller->crew, transfers, count);
    Py_END_ALLOW_THREADS
    for (size_t i = 0; i < count; i++)
        end_move(sockets[i], direction);
}

static void move_all(struct poller *poller, enum direction direction)
{
    struct socket *batch[BATCH_MAX], *socket;
    size_t count = 0;

    TAILQ_FOREACH (socket, &poller->busy, link) {
        struct transfer *transfer = transfer_of(socket, direction);

        if (transfer->has_thread && transfer->is_done)
            join(socket, direction);
        else if (can_move(socket, direction) && begin_move(socket, direction))
            batch[count++] = socket;
        if (count == BATCH_MAX) {
            step(poller, batch, count, direction);
            count = 0;
        }
    }
    step(poller, batch, count, direction);
}

void poller_send(struct socket *socket)
{
    if (can_move(socket, SENDING) && begin_move(socket, SENDING))
        step(socket->poller, &socket, 1, SENDING);
}

void poller_remove(struct socket *socket)
{
    PyObject *key;

    if (!socket->is_open || socket->poller->process != getpid())
        return;
    if (socket->queued_bytes < JOB_BYTES_MIN)
        poller_send(socket);
    socket->is_open = false;
    for (enum direction direction = SENDING; direction <= RECEIVING; direction++) {
        if (transfer_of(socket, direction)->has_thread) {
            transfer_stop(transfer_of(socket, direction));
            join(socket, direction);
        }
    }
    while (socket->head)
        drop_head(socket);
    watch_for(socket, 0);
    set_busy(socket, false);
    if (!(key = PyLong_FromLong(socket->in.fd)) || PyDict_DelItem(socket->poller->sockets, key))
        Py_FatalError("no memory to close a socket");
    Py_DECREF(key);
}

/* --- rounds --- */

/* These two return false with an exception set. */
static bool report(PyObject *ready, int fd, int news)
{
    PyObject *pair = Py_BuildValue("ii", fd, news);
    bool is_good = pair && !PyList_Append(ready, pair);

    Py_XDECREF(pair);
    return is_good;
}

static bool note_event(struct poller *poller, const struct epoll_event *event, PyObject *ready)
{
    struct socket *socket;
    PyObject *key;

    if (event->data.fd == poller->wake) {
        eventfd_read(poller->wake, &(eventfd_t){0});
        poller->is_woken = false;
        return true;
    }
    if (!(key = PyLong_FromLong(event->data.fd)))
        return false;
    socket = (struct socket *)PyDict_GetItem(poller->sockets, key);
    Py_DECREF(key);
    if (!socket)
        return report(ready, event->data.fd, NEWS_INPUT);
    if (event->events & ~EPOLLOUT && !socket->in.has_thread)
        socket->in.is_ready = true;
    if (event->events & ~EPOLLIN && !socket->out.has_thread)
        socket->out.is_ready = true;
    set_busy(socket, true);
    return true;
}

static PyObject *begin_round(struct poller *poller, PyObject *Py_UNUSED(nothing))
{
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_wait(poller->fd, events, EVENTS_MAX, 0);
    PyObject *ready = count < 0 && errno != EINTR ? PyErr_SetFromErrno(PyExc_OSError) : PyList_New(0);
    struct socket *socket;

    poller->is_in_round = true;
    for (int i = 0; ready && i < count; i++)
        if (!note_event(poller, &events[i], ready))
            Py_CLEAR(ready);
    if (!ready)
        return NULL;
    move_all(poller, SENDING);
    move_all(poller, RECEIVING);
    TAILQ_FOREACH (socket, &poller->busy, link) {
        if (socket->news && !report(ready, socket->in.fd, socket->news)) {
            Py_DECREF(ready);
            return NULL;
        }
        socket->news = 0;
    }
    return ready;
}

static PyObject *flush(struct poller *poller, PyObject *Py_UNUSED(nothing))
{
    move_all(poller, SENDING);
    Py_RETURN_NONE;
}

static PyObject *end_round(struct poller *poller, PyObject *Py_UNUSED(nothing))
{
    move_all(poller, SENDING);
    poller->is_in_round = false;
    for (struct socket *socket = TAILQ_FIRST(&poller->busy), *next; socket; socket = next) {
        next = TAILQ_NEXT(socket, link);
        poller_update(socket);
    }
    Py_RETURN_NONE;
}

/* --- life --- */

static int watch_input(struct poller *poller, int fd, bool is_watched)
{
    struct epoll_event event = {.events = EPOLLIN, .data.fd = fd};

    return epoll_ctl(poller->fd, is_watched ? EPOLL_CTL_ADD : EPOLL_CTL_DEL, fd, &event);
}

static PyObject *watch(struct poller *poller, PyObject *arguments)
{
    int fd, is_watched;

    if (!PyArg_ParseTuple(arguments, "ip", &fd, &is_watched))
        return NULL;
    if (poller->process == getpid() && poller->fd >= 0 && watch_input(poller, fd, is_watched))
        return PyErr_SetFromErrno(PyExc_OSError);
    Py_RETURN_NONE;
}

static void poller_close(struct poller *poller)
{
    PyObject *socket;

    if (poller->process != getpid())
        return;
    while (poller->sockets && PyDict_Next(poller->sockets, &(Py_ssize_t){0}, NULL, &socket))
        poller_remove((struct socket *)socket);
    crew_end(&poller->crew);
    if (poller->fd >= 0)
        close(poller->fd);
    if (poller->wake >= 0)
        close(poller->wake);
    poller->fd = -1;
    poller->wake = -1;
}

static PyObject *close_method(struct poller *poller, PyObject *Py_UNUSED(nothing))
{
    poller_close(poller);
    Py_RETURN_NONE;
}

static PyObject *poller_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords))
{
    unsigned threads_max, crew_size;
    struct poller *poller;

    if (!PyArg_ParseTuple(arguments, "II", &threads_max, &crew_size) ||
        !(poller = (struct poller *)type->tp_alloc(type, 0)))
        return NULL;
    poller->process = getpid();
    poller->threads_max = threads_max;
    TAILQ_INIT(&poller->busy);
    crew_init(&poller->crew, crew_size);
    poller->fd = epoll_create1(EPOLL_CLOEXEC);
    poller->wake = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
    if (poller->fd < 0 || poller->wake < 0 || watch_input(poller, poller->wake, true))
        PyErr_SetFromErrno(PyExc_OSError);
    else if ((poller->sockets = PyDict_New()))
        return (PyObject *)poller;
    Py_DECREF(poller);
    return NULL;
}

static void poller_free(struct poller *poller)
{
    poller_close(poller);
    Py_XDECREF(poller->sockets);
    Py_TYPE(poller)->tp_free(poller);
}

static PyMethodDef methods[] = {
    {"begin_round", (PyCFunction)begin_round, METH_NOARGS, NULL}, {"flush", (PyCFunction)flush, METH_NOARGS, NULL},
    {"end_round", (PyCFunction)end_round, METH_NOARGS, NULL},     {"watch", (PyCFunction)watch, METH_VARARGS, NULL},
    {"close", (PyCFunction)close_method, METH_NOARGS, NULL},      {0},
};

static PyMemberDef members[] = {
    {"fd", T_INT, offsetof(struct poller, fd), READONLY, NULL},
    {"threads", T_UINT, offsetof(struct poller, threads), READONLY, NULL},
    {0},
};

PyTypeObject poller_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_payloads.Poller",
    .tp_basicsize = sizeof(struct poller),
    .tp_new = poller_new,
    .tp_dealloc = (destructor)poller_free,
    .tp_methods = methods,
    .tp_members = members,
};
