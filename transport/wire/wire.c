#include "transport/wire/wire.h"

#include <inttypes.h>
#include <structmember.h>

#include "transport/wire/calls.h"

struct wire {
    PyObject_HEAD
    PyObject *violation; /* the class of exception for a frame that breaks the protocol */
    int state;
    unsigned credits, peer_credits;
    uint64_t last_id;
    struct calls outstanding; /* Invariant: at most peer_credits */
    struct calls serving; /* Invariant: at most credits */
    struct decoder decoder;
};

static const char *const kind_names[] = {[FRAME_HELLO] = "HELLO", [FRAME_REQUEST] = "REQUEST", [FRAME_REPLY] = "REPLY",
                                         [FRAME_ERROR] = "ERROR", [FRAME_NOTIFY] = "NOTIFY",   [FRAME_WAIT] = "WAIT"};
static const char *const state_names[] = {[WIRE_GREETING] = "greeting", [WIRE_OPEN] = "open", [WIRE_CLOSED] = "closed"};

struct decoder *wire_decoder(PyObject *wire)
{
    return &((struct wire *)wire)->decoder;
}

/* --- receiving --- */

static bool is_legal(int state, int kind)
{
    if (state == WIRE_GREETING)
        return kind == FRAME_HELLO || kind == FRAME_ERROR;
    return state == WIRE_OPEN && kind != FRAME_HELLO;
}

static bool is_answer(const struct wire *wire, const struct frame *frame)
{
    return wire->state == WIRE_OPEN &&
           (frame->kind == FRAME_REPLY || (frame->kind == FRAME_ERROR && frame->request_id));
}

static bool admit_answer(const struct wire *wire, const struct frame *frame, struct violation *why)
{
    const struct call *call = calls_find(&wire->outstanding, frame->request_id);

    if (!call)
        return frame_refuse(why, "an answer to request %" PRIu64 ", which was not asked", frame->request_id);
    if (frame->payload_bytes > call->payload_bytes_max)
        return frame_refuse(why, "a reply with %u payload bytes", frame->payload_bytes);
    if (frame->control_bytes > call->control_bytes_max)
        return frame_refuse(why, "a reply with %u control bytes", frame->control_bytes);
    return true;
}

static bool admit(const struct wire *wire, const struct frame *frame, struct violation *why)
{
    if (!is_legal(wire->state, frame->kind))
        return frame_refuse(why, "%s is not allowed while %s", kind_names[frame->kind], state_names[wire->state]);
    if (wire->state == WIRE_GREETING && (frame->control_bytes > HELLO_BYTES_MAX || frame->payload_bytes))
        return frame_refuse(why, "a %s of %u bytes before the hello", kind_names[frame->kind], frame->control_bytes);
    if (frame->kind != FRAME_REQUEST)
        return !is_answer(wire, frame) || admit_answer(wire, frame, why);
    if (!frame->request_id || calls_find(&wire->serving, frame->request_id))
        return frame_refuse(why, "request id %" PRIu64 " is in use", frame->request_id);
    if (wire->serving.count >= wire->credits)
        return frame_refuse(why, "more than the granted %u requests", wire->credits);
    return true;
}

/* Of an admitted frame: 1 or 0; -1 with an exception set. */
static int wants_payload(const struct wire *wire, const struct frame *frame, PyObject *judge)
{
    PyObject *verdict;
    int wants;

    if (!frame->payload_bytes)
        return 0;
    if (frame->kind == FRAME_REPLY)
        return !calls_find(&wire->outstanding, frame->request_id)->is_abandoned;
    verdict = PyObject_CallFunction(judge, "HI", frame->method, frame->payload_bytes);
    wants = verdict ? PyObject_IsTrue(verdict) : -1;
    Py_XDECREF(verdict);
    return wants;
}

static PyObject *take_frame(struct wire *wire, double now)
{
    const struct frame *frame = &wire->decoder.header;
    unsigned long long id = 0;
    PyObject *control, *payload;
    double time = INFINITY;

    if (frame->kind == FRAME_REQUEST) {
        id = frame->request_id;
        time = now + Py_MIN(frame->deadline_ms, REQUEST_TIMEOUT_MS_MAX) / 1000.0;
        if (!calls_add(&wire->serving, (struct call){.id = id}))
            return PyErr_NoMemory();
    } else if (is_answer(wire, frame)) {
        struct call *call = calls_find(&wire->outstanding, frame->request_id);

        id = call->id;
        time = call->began;
        calls_remove(&wire->outstanding, call);
    }
    if (!decoder_take(&wire->decoder, &control, &payload))
        return NULL;
    return Py_BuildValue("iiKNNd", frame->kind, frame->kind == FRAME_ERROR ? frame->status : frame->method, id, control,
                         payload, time);
}

static PyObject *next_frame(struct wire *wire, PyObject *arguments)
{
    const unsigned char *header;
    PyObject *judge;
    double now;

    if (!PyArg_ParseTuple(arguments, "dO", &now, &judge))
        return NULL;
    if ((header = decoder_next_header(&wire->decoder))) {
        struct violation why;
        struct frame frame;
        int wants;

        if (!frame_parse(header, &frame, &why) || !admit(wire, &frame, &why))
            return PyErr_Format(wire->violation, "%s", why.text);
        if ((wants = wants_payload(wire, &frame, judge)) < 0)
            return NULL;
        decoder_begin(&wire->decoder, &frame, wants);
    }
    if (wire->state == WIRE_CLOSED || !decoder_has_frame(&wire->decoder))
        Py_RETURN_NONE;
    return take_frame(wire, now);
}

static PyObject *writable(struct wire *wire, PyObject *Py_UNUSED(nothing))
{
    return decoder_writable(&wire->decoder);
}

static PyObject *received(struct wire *wire, PyObject *number)
{
    size_t count = PyLong_AsSize_t(number);

    if (PyErr_Occurred())
        return NULL;
    decoder_received(&wire->decoder, count);
    Py_RETURN_NONE;
}

static PyObject *use_buffer(struct wire *wire, PyObject *view)
{
    return decoder_use_buffer(&wire->decoder, view) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *drop_buffer(struct wire *wire, PyObject *Py_UNUSED(nothing))
{
    assert(!decoder_is_inside_frame(&wire->decoder));
    decoder_free(&wire->decoder);
    Py_RETURN_NONE;
}

/* --- sending --- */

static PyObject *encode(struct frame *frame, PyObject *control)
{
    struct violation why;
    PyObject *head;

    frame->control_bytes = (uint32_t)Py_MIN(PyBytes_GET_SIZE(control), UINT32_MAX);
    if (!frame_check_sizes(frame, &why))
        return PyErr_Format(PyExc_AssertionError, "%s", why.text);
    if ((head = PyBytes_FromStringAndSize(NULL, FRAME_HEADER_BYTES + frame->control_bytes))) {
        frame_encode((unsigned char *)PyBytes_AS_STRING(head), frame);
        memcpy(PyBytes_AS_STRING(head) + FRAME_HEADER_BYTES, PyBytes_AS_STRING(control), frame->control_bytes);
    }
    return head;
}

static PyObject *request(struct wire *wire, PyObject *arguments)
{
    struct frame frame = {.kind = FRAME_REQUEST, .request_id = ++wire->last_id};
    struct call call = {.id = frame.request_id};
    PyObject *control, *head;

    if (!PyArg_ParseTuple(arguments, "HSIIdII", &frame.method, &control, &frame.payload_bytes, &frame.deadline_ms,
                          &call.began, &call.control_bytes_max, &call.payload_bytes_max))
        return NULL;
    if (wire->state != WIRE_OPEN || wire->outstanding.count >= wire->peer_credits)
        return PyErr_Format(PyExc_AssertionError, "a request without credit");
    if (!(head = encode(&frame, control)))
        return NULL;
    call.timeout_s = frame.deadline_ms / 1000.0;
    if (calls_add(&wire->outstanding, call))
        return Py_BuildValue("KN", (unsigned long long)call.id, head);
    Py_DECREF(head);
    return PyErr_NoMemory();
}

static PyObject *answer(struct wire *wire, PyObject *arguments)
{
    struct frame frame = {0};
    unsigned long long id;
    PyObject *control;

    if (!PyArg_ParseTuple(arguments, "KHSI", &id, &frame.status, &control, &frame.payload_bytes))
        return NULL;
    if (id) {
        struct call *call = calls_find(&wire->serving, id);

        if (!call)
            return PyErr_Format(PyExc_AssertionError, "request %llu was answered already", id);
        calls_remove(&wire->serving, call);
    }
    frame.kind = frame.status ? FRAME_ERROR : FRAME_REPLY;
    frame.request_id = id;
    return encode(&frame, control);
}

static PyObject *one_way(struct wire *Py_UNUSED(wire), PyObject *arguments)
{
    struct frame frame = {0};
    PyObject *control;

    if (!PyArg_ParseTuple(arguments, "bHSI", &frame.kind, &frame.method, &control, &frame.payload_bytes))
        return NULL;
    return encode(&frame, control);
}

/* --- deadlines --- */

static PyObject *abandon(struct wire *wire, PyObject *id)
{
    struct call *call = calls_find(&wire->outstanding, PyLong_AsUnsignedLongLong(id));

    if (call)
        call->is_abandoned = true;
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *overdue(struct wire *wire, PyObject *arguments)
{
    double now, moved_at, next = INFINITY;
    PyObject *ids = PyArg_ParseTuple(arguments, "dd", &now, &moved_at) ? PyList_New(0) : NULL;

    for (size_t i = 0; ids && i < wire->outstanding.count; i++) {
        const struct call *call = &wire->outstanding.all[i];
        double deadline = call->is_abandoned ? INFINITY : Py_MAX(call->began, moved_at) + call->timeout_s;
        PyObject *id;

        if (deadline > now) {
            next = Py_MIN(next, deadline);
            continue;
        }
        if (!(id = PyLong_FromUnsignedLongLong(call->id)) || PyList_Append(ids, id))
            Py_CLEAR(ids);
        Py_XDECREF(id);
    }
    return ids ? Py_BuildValue("Nd", ids, next) : NULL;
}

/* --- state --- */

static PyObject *open_wire(struct wire *wire, PyObject *arguments)
{
    if (!PyArg_ParseTuple(arguments, "I", &wire->peer_credits))
        return NULL;
    assert(wire->state == WIRE_GREETING && !wire->decoder.has_header);
    wire->state = WIRE_OPEN;
    Py_RETURN_NONE;
}

static PyObject *close_wire(struct wire *wire, PyObject *Py_UNUSED(nothing))
{
    wire->state = WIRE_CLOSED;
    wire->outstanding.count = 0;
    Py_RETURN_NONE;
}

static PyObject *may_request(struct wire *wire, void *Py_UNUSED(closure))
{
    return PyBool_FromLong(wire->outstanding.count < wire->peer_credits);
}

static PyObject *in_flight(struct wire *wire, void *Py_UNUSED(closure))
{
    return PyLong_FromSize_t(wire->outstanding.count + wire->serving.count);
}

static PyObject *inside_frame(struct wire *wire, void *Py_UNUSED(closure))
{
    return PyBool_FromLong(decoder_is_inside_frame(&wire->decoder));
}

static PyObject *large(struct wire *wire, void *Py_UNUSED(closure))
{
    const struct frame *frame = &wire->decoder.header;

    if (!decoder_needs_buffer(&wire->decoder))
        Py_RETURN_NONE;
    return Py_BuildValue("iIn", frame->kind, frame->control_bytes,
                         (Py_ssize_t)(wire->decoder.body_bytes - frame->control_bytes));
}

static PyObject *wire_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords))
{
    PyObject *violation;
    struct wire *wire;
    unsigned credits;

    if (!PyArg_ParseTuple(arguments, "IO", &credits, &violation) || !(wire = (struct wire *)type->tp_alloc(type, 0)))
        return NULL;
    wire->state = WIRE_GREETING;
    wire->credits = credits;
    wire->violation = Py_NewRef(violation);
    if (!decoder_init(&wire->decoder))
        Py_CLEAR(wire);
    return (PyObject *)wire;
}

static void wire_free(struct wire *wire)
{
    decoder_free(&wire->decoder);
    free(wire->outstanding.all);
    free(wire->serving.all);
    Py_DECREF(wire->violation);
    Py_TYPE(wire)->tp_free(wire);
}

static PyMethodDef methods[] = {
    {"open", (PyCFunction)open_wire, METH_VARARGS, NULL},
    {"close", (PyCFunction)close_wire, METH_NOARGS, NULL},
    {"writable", (PyCFunction)writable, METH_NOARGS, NULL},
    {"received", (PyCFunction)received, METH_O, NULL},
    {"use_buffer", (PyCFunction)use_buffer, METH_O, NULL},
    {"drop_buffer", (PyCFunction)drop_buffer, METH_NOARGS, NULL},
    {"next_frame", (PyCFunction)next_frame, METH_VARARGS, NULL},
    {"request", (PyCFunction)request, METH_VARARGS, NULL},
    {"answer", (PyCFunction)answer, METH_VARARGS, NULL},
    {"one_way", (PyCFunction)one_way, METH_VARARGS, NULL},
    {"abandon", (PyCFunction)abandon, METH_O, NULL},
    {"overdue", (PyCFunction)overdue, METH_VARARGS, NULL},
    {0},
};

static PyGetSetDef properties[] = {
    {.name = "may_request", .get = (getter)may_request},
    {.name = "in_flight", .get = (getter)in_flight},
    {.name = "inside_frame", .get = (getter)inside_frame},
    {.name = "large", .get = (getter)large},
    {0},
};

static PyMemberDef members[] = {{"state", T_INT, offsetof(struct wire, state), READONLY, NULL}, {0}};

PyTypeObject wire_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_payloads.Wire",
    .tp_basicsize = sizeof(struct wire),
    .tp_new = wire_new,
    .tp_dealloc = (destructor)wire_free,
    .tp_methods = methods,
    .tp_getset = properties,
    .tp_members = members,
};
