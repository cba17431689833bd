/* The methods with which Python gives connections to the engine, and closes them. */
#include "module.h"

#include "transport/native/tls_session.h"

/* NULL: an exception is set. Only Python's thread adds servers. */
static struct server *server_of(PyObject *self, unsigned number)
{
    struct engine *engine = engine_of(self);

    if (number < engine->servers_count && !engine->is_closed)
        return engine->servers[number];
    PyErr_Format(PyExc_ValueError, "the engine has no server %u", number);
    return NULL;
}

PyObject *method_wanted_links(PyObject *self, PyObject *Py_UNUSED(args))
{
    PyObject *list = PyList_New(0);
    struct engine *engine = locked(self);

    for (struct server *server; (server = server_begin_dial(engine));) {
        engine_unlock(engine);
        append(&list, PyLong_FromUnsignedLong(server->number));
        engine_lock(engine);
    }
    engine_unlock(engine);
    return list;
}

PyObject *method_add_link(PyObject *self, PyObject *args)
{
    unsigned number;
    int fd;
    struct tls_session *session;
    PyObject *owner, *channel = Py_None;
    struct server *server;
    struct engine *engine;
    struct link *link;

    if (!PyArg_ParseTuple(args, "IiO&O|O", &number, &fd, as_tls_session, &session, &owner, &channel) ||
        !(server = server_of(self, number)))
        return NULL;
    if (!(link = calloc(1, sizeof *link)) || !(link->stream = stream_adopt(fd, session, false))) {
        PyErr_SetFromErrno(PyExc_OSError);
        free(link);
        return NULL;
    }
    stream_use_channel(link->stream, channel_in(channel));
    mutex_init(&link->handover);
    link->watched_fd = -1;
    link->server = server;
    link->owner = Py_NewRef(owner);
    engine = locked(self);
    LIST_INSERT_HEAD(&engine->links, link, in_engine);
    link_make_idle(engine, link);
    server->links++;
    server_end_dial(engine, server);
    return unlocked(engine);
}

PyObject *method_no_link(PyObject *self, PyObject *args)
{
    unsigned number, ms;
    struct server *server;
    struct engine *engine;

    if (!PyArg_ParseTuple(args, "II", &number, &ms) || !(server = server_of(self, number)))
        return NULL;
    engine = locked(self);
    server_end_dial(engine, server);
    server->no_dial_until_ms = stream_now_ms() + ms;
    if (!server->links)
        server_avoid(engine, server, ms);
    return unlocked(engine);
}

PyObject *method_set_cut(PyObject *self, PyObject *args)
{
    struct engine *engine;
    unsigned number;
    int is_cut;

    if (!PyArg_ParseTuple(args, "Ip", &number, &is_cut))
        return NULL;
    engine = locked(self);
    if (number < engine->servers_count && !engine->is_closed && engine->servers[number]->is_cut != is_cut) {
        struct server *server = engine->servers[number];

        server->is_cut = is_cut;
        server->no_dial_until_ms = 0;
        server_avoid(engine, server, 0);
    }
    return unlocked(engine);
}

PyObject *method_end_links(PyObject *self, PyObject *Py_UNUSED(args))
{
    struct engine *engine = locked(self);

    for (struct link *link = LIST_FIRST(&engine->links); link; link = LIST_NEXT(link, in_engine)) {
        if (link->state == IDLE)
            link_end(engine, link, 0);
        else if (link->state == BUSY)
            stream_interrupt(link->stream);
    }
    return unlocked(engine);
}

static bool is_unused(const struct link *link, int64_t since_ms)
{
    return link->state == IDLE && link->used_ms <= since_ms;
}

PyObject *close_links(PyObject *self, int64_t idle_ms)
{
    PyObject *list = PyList_New(0);
    struct engine *engine = engine_of(self);
    int64_t since_ms = stream_now_ms() - idle_ms;

    for (struct link *link = LIST_FIRST(&engine->links), *next; link; link = next) {
        bool is_dead;

        next = LIST_NEXT(link, in_engine);
        if (link->state == BUSY)
            remote_end_if_late(link, engine->timeout_ms);
        if (link->state != DEAD && !is_unused(link, since_ms))
            continue;
        engine_lock(engine);
        if (is_unused(link, since_ms))
            link_end(engine, link, 0);
        is_dead = link->state == DEAD;
        if (is_dead)
            LIST_REMOVE(link, in_engine);
        engine_unlock(engine);
        if (!is_dead)
            continue;
        stream_close(link->stream);
        Py_DECREF((PyObject *)link->owner);
        append(&list, Py_BuildValue("Ii", link->server->number, link->failure));
        mutex_destroy(&link->handover);
        free(link);
    }
    return list;
}

PyObject *method_close_links(PyObject *self, PyObject *args)
{
    unsigned idle_ms;

    return PyArg_ParseTuple(args, "I", &idle_ms) ? close_links(self, idle_ms) : NULL;
}
