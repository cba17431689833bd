#include "transport/wire/decoder.h"

/* Steals the reference. */
static PyObject *view_of(PyObject *bytes)
{
    PyObject *view = bytes ? PyMemoryView_FromObject(bytes) : NULL;

    Py_XDECREF(bytes);
    return view;
}

bool decoder_init(struct decoder *decoder)
{
    /* Not zeroed, so that a connection with small frames touches only one page of it. */
    PyObject *view = view_of(PyByteArray_FromStringAndSize(NULL, RECEIVE_SCRATCH_BYTES));
    bool is_good = view && !PyObject_GetBuffer(view, &decoder->scratch, PyBUF_WRITABLE);

    Py_XDECREF(view);
    return is_good;
}

void decoder_free(struct decoder *decoder)
{
    PyBuffer_Release(&decoder->scratch);
    PyBuffer_Release(&decoder->large);
}

static struct window unparsed(const struct decoder *decoder)
{
    return (struct window){(char *)decoder->scratch.buf + decoder->start, decoder->end - decoder->start};
}

struct window decoder_room(struct decoder *decoder)
{
    assert(decoder->scratch.obj);
    if (decoder->large.obj)
        return (struct window){(char *)decoder->large.buf + decoder->filled, decoder->body_bytes - decoder->filled};
    if (decoder->start) {
        struct window held = unparsed(decoder);

        memmove(decoder->scratch.buf, held.at, held.left);
        decoder->start = 0;
        decoder->end = held.left;
    }
    return (struct window){(char *)decoder->scratch.buf + decoder->end, RECEIVE_SCRATCH_BYTES - decoder->end};
}

PyObject *decoder_writable(struct decoder *decoder)
{
    Py_buffer *whole = decoder->large.obj ? &decoder->large : &decoder->scratch;

    return PySequence_GetSlice(whole->obj, decoder_room(decoder).at - (char *)whole->buf, whole->len);
}

void decoder_received(struct decoder *decoder, size_t count)
{
    if (decoder->large.obj) {
        assert(count <= decoder->body_bytes - decoder->filled);
        decoder->filled += count;
    } else {
        assert(count <= RECEIVE_SCRATCH_BYTES - decoder->end);
        decoder->end += count;
    }
}

const unsigned char *decoder_next_header(struct decoder *decoder)
{
    size_t skipped = Py_MIN(decoder->skip_bytes, unparsed(decoder).left);

    decoder->start += skipped;
    decoder->skip_bytes -= skipped;
    if (decoder->has_header || unparsed(decoder).left < FRAME_HEADER_BYTES)
        return NULL;
    return (unsigned char *)unparsed(decoder).at;
}

void decoder_begin(struct decoder *decoder, const struct frame *header, bool wants_payload)
{
    decoder->start += FRAME_HEADER_BYTES;
    decoder->has_header = true;
    decoder->header = *header;
    decoder->body_bytes = (size_t)header->control_bytes + (wants_payload ? header->payload_bytes : 0);
}

bool decoder_has_frame(const struct decoder *decoder)
{
    return decoder->has_header &&
           (decoder->large.obj ? decoder->filled : unparsed(decoder).left) >= decoder->body_bytes;
}

bool decoder_needs_buffer(const struct decoder *decoder)
{
    return decoder->has_header && !decoder->large.obj && decoder->body_bytes > LARGE_BODY_BYTES &&
           !decoder_has_frame(decoder);
}

bool decoder_is_inside_frame(const struct decoder *decoder)
{
    return decoder->has_header || decoder->skip_bytes || unparsed(decoder).left;
}

bool decoder_use_buffer(struct decoder *decoder, PyObject *view)
{
    struct window held = unparsed(decoder);

    if (!decoder_needs_buffer(decoder) || !PyMemoryView_Check(view) ||
        (size_t)PyMemoryView_GET_BUFFER(view)->len != decoder->body_bytes) {
        PyErr_SetString(PyExc_ValueError, "no frame waits for a memoryview of this size");
        return false;
    }
    if (PyObject_GetBuffer(view, &decoder->large, PyBUF_WRITABLE))
        return false;
    memcpy(decoder->large.buf, held.at, held.left);
    decoder->filled = held.left;
    decoder->start = decoder->end;
    return true;
}

bool decoder_take(struct decoder *decoder, PyObject **control, PyObject **payload)
{
    const char *body = decoder->large.obj ? decoder->large.buf : unparsed(decoder).at;
    Py_ssize_t middle = decoder->header.control_bytes, end = (Py_ssize_t)decoder->body_bytes;

    assert(decoder_has_frame(decoder));
    if (!(*control = PyBytes_FromStringAndSize(body, middle)))
        return false;
    if (middle == end)
        *payload = Py_NewRef(Py_None);
    else if (decoder->large.obj)
        *payload = PySequence_GetSlice(decoder->large.obj, middle, end);
    else
        *payload = view_of(PyBytes_FromStringAndSize(body + middle, end - middle));
    if (!*payload) {
        Py_CLEAR(*control);
        return false;
    }
    decoder->has_header = false;
    decoder->skip_bytes = middle == end ? decoder->header.payload_bytes : 0;
    if (decoder->large.obj)
        PyBuffer_Release(&decoder->large);
    else
        decoder->start += end;
    return true;
}
