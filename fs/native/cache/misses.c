#include "cache/misses.h"

#include <sys/eventfd.h>

#include "cache/known.h"
#include "cache/loaded_replies.h"
#include "cache/reader_links.h"
#include "core/lists.h"
#include "core/reply.h"
#include "core/session.h"

static bool is_stored(const char *name, size_t length)
{
    return length && length <= NAME_BYTES_MAX && strcmp(name, ".") != 0 && strcmp(name, "..") != 0 &&
           strcmp(name, SNAPSHOTS_NAME) != 0;
}

/* Contents are wasted on a program that only wants attributes. Python lists its directories instead. */
static bool expects_opens(struct session *session)
{
    struct misses *misses = &session->misses;
    uint64_t opens = session->opens.opened + session->counts.first_opens;

    if (opens != misses->opens)
        misses->unopened = 0;
    misses->opens = opens;
    return misses->unopened < UNOPENED_MAX;
}

static void wake_python(struct misses *misses)
{
    if (!misses->has_woken)
        misses->has_woken = !eventfd_write(misses->wake, 1);
}

bool ask_reader(struct session *session, struct request *request)
{
    struct misses *misses = &session->misses;
    uint64_t index, directory = request->header.nodeid == FUSE_ROOT_ID ? misses->root : request->header.nodeid;
    size_t length = strnlen(request->body, request->size);
    const struct name_record *name;
    struct reader_link *link;
    struct miss *miss = NULL;
    PyGILState_STATE lock;
    PyObject *lease;

    if (misses->wake < 0 || request->left_s <= 0 || length + 1 != request->size || !is_stored(request->body, length))
        return false;
    name = name_find(&session->records, request->header.nodeid, request->body, length);
    if (name || !expects_opens(session))
        return false;
    lock = PyGILState_Ensure();
    lease = known_lease(&session->known, directory, request->body, length, &index);
    if (lease)
        wake_python(misses);
    if (lease && (link = links_choose(misses)) && (miss = malloc(sizeof *miss))) {
        *miss = (struct miss){.header = request->header, .length = length, .directory = directory};
        memcpy(miss->name, request->body, length);
        miss->lease = Py_NewRef(lease);
        miss->asked_s = request->now_s;
        link_ask(link, miss, index);
    }
    Py_XDECREF(lease);
    PyGILState_Release(lock);
    return miss != NULL;
}

static bool is_current(const struct session *session, const struct miss *miss, struct fetched *file)
{
    const struct known *known = &session->known;
    uint64_t index;
    PyObject *lease = known_lease(known, miss->directory, miss->name, miss->length, &index);
    bool is_same = lease == miss->lease;

    Py_XDECREF(lease);
    return is_same && lease_now_s() < session->leases.until_s && known_covers(known, miss->lease, file->attr.ino) &&
           known_admits(known, file);
}

static void load(struct session *session, const struct miss *miss)
{
    struct misses *misses = &session->misses;
    struct extent extents[CONTENT_EXTENTS_MAX];
    struct fetched file = {.parent = miss->header.nodeid,
                           .name = miss->name,
                           .length = miss->length,
                           .data = (const char *)miss->reply + miss->control_bytes,
                           .data_bytes = miss->payload_bytes};

    if (misses->loaded_count == MISSES_LOADED_MAX ||
        !parse_fetched((struct unpacker){.at = miss->reply, .left = miss->control_bytes}, &file, extents) ||
        !is_current(session, miss, &file))
        return;
    loaded_put(session, &file);
    misses->unopened++;
    misses->loaded[misses->loaded_count++] = (struct loaded_miss){miss->directory, file.attr.ino, file.data_bytes};
    if (misses->loaded_count == MISSES_LOADED_MAX / 4)
        misses->has_woken = false;
    wake_python(misses);
}

static void replace_last(struct misses *misses, struct miss *miss)
{
    if (misses->last) {
        Py_DECREF(misses->last->lease);
        free(misses->last->reply);
        free(misses->last);
    }
    misses->last = miss;
}

size_t misses_take(struct session *session, void *message)
{
    struct misses *misses = &session->misses;
    struct miss *miss = TAILQ_FIRST(&misses->ended);
    PyGILState_STATE lock;

    if (!miss)
        return 0;
    TAILQ_REMOVE(&misses->ended, miss, in_list);
    lock = PyGILState_Ensure();
    replace_last(misses, miss);
    if (miss->reply)
        load(session, miss);
    PyGILState_Release(lock);
    memcpy(message, &miss->header, sizeof miss->header);
    memcpy((char *)message + sizeof miss->header, miss->name, miss->length + 1);
    return sizeof miss->header + miss->length + 1;
}

void misses_init(struct misses *misses)
{
    memset(misses, 0, sizeof *misses);
    misses->wake = -1;
    misses->unopened = UNOPENED_MAX;
    TAILQ_INIT(&misses->ended);
}

void misses_end(struct session *session)
{
    struct misses *misses = &session->misses;
    struct miss *miss;

    for (size_t i = 0; i < READER_LINKS_MAX; i++)
        link_close(misses, &misses->links[i]);
    TAILQ_FOREACH (miss, &misses->ended, in_list) {
        send_reply(&session->device, miss->header.unique, EIO, NULL, 0);
        replace_last(misses, miss);
    }
    replace_last(misses, NULL);
    misses_init(misses);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

static PyObject *allow_misses(PyObject *module, PyObject *args)
{
    struct misses *misses = &session_of(module)->misses;

    return PyArg_ParseTuple(args, "Ki", &misses->root, &misses->wake) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *expect_opens(PyObject *module, PyObject *Py_UNUSED(args))
{
    session_of(module)->misses.unopened = 0;
    Py_RETURN_NONE;
}

static PyObject *take_misses(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct misses *misses = &session_of(module)->misses;
    PyObject *list = PyList_New(0);

    for (const struct loaded_miss *one = misses->loaded; one < misses->loaded + misses->loaded_count; one++)
        list_append(&list, Py_BuildValue("KKK", one->directory, one->ino, one->data_bytes));
    misses->has_woken = misses->loaded_count > 0;
    misses->loaded_count = 0;
    return list;
}

static PyObject *missed_reply(PyObject *module, PyObject *args)
{
    struct misses *misses = &session_of(module)->misses;
    const struct miss *miss = misses->last;
    unsigned long long directory;
    const char *name;
    Py_ssize_t length;
    PyObject *reply;

    if (!PyArg_ParseTuple(args, "Ky#", &directory, &name, &length))
        return NULL;
    if (!miss || !miss->reply || miss->directory != directory || miss->length != (size_t)length ||
        memcmp(miss->name, name, miss->length) != 0)
        Py_RETURN_NONE;
    reply = Py_BuildValue("Oy#y#", miss->lease, miss->reply, (Py_ssize_t)miss->control_bytes,
                          miss->reply + miss->control_bytes, (Py_ssize_t)miss->payload_bytes);
    replace_last(misses, NULL);
    return reply;
}

PyMethodDef misses_methods[] = {
    {"allow_misses", allow_misses, METH_VARARGS, NULL},
    {"expect_opens", expect_opens, METH_NOARGS, NULL},
    {"take_misses", take_misses, METH_NOARGS, NULL},
    {"missed_reply", missed_reply, METH_VARARGS, NULL},
    {0},
};
