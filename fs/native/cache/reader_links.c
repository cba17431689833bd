#include <Python.h>

#include "cache/reader_links.h"

#include "core/lists.h"
#include "core/session.h"
#include "transport/native/stream.h"

#define DEADLINE_MS 2000
#define SEND_MS 10 /* a connection has room for all requests, unless its reader has stopped */
#define REPLY_BYTES_MAX (256u << 10) /* four times the largest inline file */
#define FAST_S 0.001 /* quicker readers count as equal */
#define DECLINED_S 0.01 /* counts as the delay of a reply that Python has to request again */
#define TOGETHER 8 /* requests that count as one, because they share system calls */
#define NEW_SHARE 0.125

static double expected_s(const struct reader_link *link)
{
    unsigned turns = 1 + link->count / TOGETHER;

    return Py_MAX(link->delay_s, FAST_S) * turns;
}

struct reader_link *links_choose(struct misses *misses)
{
    struct reader_link *best = NULL;

    for (struct reader_link *link = misses->links; link < misses->links + READER_LINKS_MAX; link++)
        if (link->stream && link->count < MISSES_OF_LINK && (!best || expected_s(link) < expected_s(best)))
            best = link;
    misses->wants_link |= !best || expected_s(best) > FAST_S;
    return best;
}

void link_ask(struct reader_link *link, struct miss *miss, uint64_t index)
{
    unsigned char *start = link->output + link->output_bytes;
    struct packer to = {.at = start + FRAME_HEADER_BYTES, .left = LOOKUP_FRAME_BYTES_MAX - FRAME_HEADER_BYTES};
    struct frame frame = {.kind = FRAME_REQUEST, .method = METHOD_READER_LOOKUP, .deadline_ms = DEADLINE_MS};

    assert(link->output_bytes + LOOKUP_FRAME_BYTES_MAX <= sizeof link->output);
    pack_array(&to, 4); /* a ReaderLookup */
    pack_uint(&to, index);
    pack_uint(&to, miss->directory);
    pack_bytes(&to, miss->name, (uint32_t)miss->length);
    pack_bool(&to, true);
    assert(!to.failed);
    frame.request_id = miss->id = ++link->last_id;
    frame.control_bytes = (uint32_t)(to.at - start - FRAME_HEADER_BYTES);
    frame_encode(start, &frame);
    link->output_bytes += (size_t)(to.at - start);
    TAILQ_INSERT_TAIL(&link->asked, miss, in_list);
    link->count++;
}

static void fail(struct misses *misses, struct reader_link *link)
{
    TAILQ_CONCAT(&misses->ended, &link->asked, in_list);
    stream_close(link->stream);
    free(link->body);
    *link = (struct reader_link){.owner = link->owner};
}

void links_flush(struct misses *misses)
{
    for (struct reader_link *link = misses->links; link < misses->links + READER_LINKS_MAX; link++) {
        struct iovec all = {link->output, link->output_bytes};

        link->output_bytes = 0;
        if (all.iov_len && stream_send(link->stream, &all, 1, SEND_MS))
            fail(misses, link);
    }
}

size_t links_watch(struct misses *misses, struct pollfd watched[READER_LINKS_MAX])
{
    size_t count = 0;

    for (struct reader_link *link = misses->links; link < misses->links + READER_LINKS_MAX; link++)
        if (link->count)
            watched[count++] = stream_watch(link->stream);
    return count;
}

void links_woken(struct misses *misses, const struct pollfd watched[READER_LINKS_MAX])
{
    for (struct reader_link *link = misses->links; link < misses->links + READER_LINKS_MAX; link++)
        if (link->count)
            link->is_quiet = !watched++->revents || !stream_has_news(link->stream);
}

/* This and the next return 0 or an errno; EAGAIN: the rest has yet to come. */
static int fill(struct reader_link *link, unsigned char *buffer, size_t size)
{
    size_t count = 0;
    int failure = stream_take(link->stream, buffer + link->done_bytes, size - link->done_bytes, &count);

    link->done_bytes += count;
    if (failure || link->done_bytes < size)
        return failure ? failure : EAGAIN;
    link->done_bytes = 0;
    return 0;
}

static int receive_frame(struct reader_link *link)
{
    struct frame *frame = &link->frame;

    if (!link->body) {
        int failure = fill(link, link->header, sizeof link->header);

        if (failure)
            return failure;
        if (!frame_decode(link->header, frame) || (frame->kind != FRAME_REPLY && frame->kind != FRAME_ERROR) ||
            (size_t)frame->control_bytes + frame->payload_bytes > REPLY_BYTES_MAX)
            return EBADMSG;
        if (!(link->body = malloc(frame->control_bytes + frame->payload_bytes + 1)))
            return ENOMEM;
    }
    return fill(link, link->body, frame->control_bytes + frame->payload_bytes);
}

static int end_miss(struct misses *misses, struct reader_link *link)
{
    struct miss *miss;
    double delay_s;

    TAILQ_FOREACH (miss, &link->asked, in_list)
        if (miss->id == link->frame.request_id)
            break;
    if (!miss)
        return EBADMSG;
    delay_s = lease_now_s() - miss->asked_s;
    if (link->frame.kind == FRAME_REPLY) {
        miss->reply = link->body;
        miss->control_bytes = link->frame.control_bytes;
        miss->payload_bytes = link->frame.payload_bytes;
    } else {
        free(link->body);
        delay_s += DECLINED_S;
    }
    link->body = NULL;
    link->delay_s += (delay_s - link->delay_s) * NEW_SHARE;
    link->count--;
    TAILQ_REMOVE(&link->asked, miss, in_list);
    TAILQ_INSERT_TAIL(&misses->ended, miss, in_list);
    return 0;
}

void links_receive(struct misses *misses)
{
    for (struct reader_link *link = misses->links; link < misses->links + READER_LINKS_MAX; link++) {
        int failure = link->is_quiet ? EAGAIN : 0;

        assert(!link->output_bytes);
        link->is_quiet = false;
        while (link->count && !failure && !(failure = receive_frame(link)))
            failure = end_miss(misses, link);
        if (failure && failure != EAGAIN)
            fail(misses, link);
    }
}

void link_close(struct misses *misses, struct reader_link *link)
{
    if (link->stream)
        fail(misses, link);
    Py_CLEAR(link->owner);
}

/* --- functions for Python ----------------------------------------------------------------------------------------- */

/* Closes the link at this place, and returns it. NULL: an exception is set. */
static struct reader_link *emptied(PyObject *module, unsigned place)
{
    struct misses *misses = &session_of(module)->misses;

    if (place >= READER_LINKS_MAX) {
        PyErr_Format(PyExc_ValueError, "there is no place %u for a reader", place);
        return NULL;
    }
    link_close(misses, &misses->links[place]);
    return &misses->links[place];
}

static PyObject *add_reader(PyObject *module, PyObject *args)
{
    struct tls_session *tls;
    struct reader_link *link;
    PyObject *owner, *channel;
    unsigned place;
    int fd;

    if (!PyArg_ParseTuple(args, "IiO&OO", &place, &fd, as_tls_session, &tls, &owner, &channel) ||
        !(link = emptied(module, place)))
        return NULL;
    if (!(link->stream = stream_adopt(fd, tls, false)))
        return PyErr_SetFromErrno(PyExc_OSError);
    stream_use_channel(link->stream, channel_in(channel));
    link->owner = Py_NewRef(owner);
    TAILQ_INIT(&link->asked);
    session_of(module)->misses.wants_link = false;
    Py_RETURN_NONE;
}

static PyObject *close_reader(PyObject *module, PyObject *args)
{
    unsigned place;

    return PyArg_ParseTuple(args, "I", &place) && emptied(module, place) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *review_readers(PyObject *module, PyObject *Py_UNUSED(args))
{
    struct misses *misses = &session_of(module)->misses;
    PyObject *waits = PyList_New(0), *wants_link = PyBool_FromLong(misses->wants_link);

    links_receive(misses); /* a reader is not late because this process was */
    misses->wants_link = false;
    for (struct reader_link *link = misses->links; link < misses->links + READER_LINKS_MAX; link++) {
        double wait_s = link->count ? lease_now_s() - TAILQ_FIRST(&link->asked)->asked_s : 0;

        list_append(&waits, link->stream ? PyFloat_FromDouble(wait_s) : Py_NewRef(Py_None));
        link->delay_s = Py_MAX(link->delay_s * (1 - NEW_SHARE), wait_s); /* a slow one gets a new chance in time */
    }
    return Py_BuildValue("NN", waits, wants_link);
}

PyMethodDef reader_links_methods[] = {
    {"add_reader", add_reader, METH_VARARGS, NULL},
    {"close_reader", close_reader, METH_VARARGS, NULL},
    {"review_readers", review_readers, METH_NOARGS, NULL},
    {0},
};
