/*
 * Cuts frames out of a stream of bytes. It does no I/O: its owner receives into decoder_room(). The owner judges each
 * header before there is memory for the body. All functions need the interpreter's lock.
 *
 * A small body is copied out of the scratch buffer. One above LARGE_BODY_BYTES is received into a buffer of its own.
 */
#pragma once

#include <Python.h>

#include "transport/native/frame.h"
#include "transport/native/window.h"

struct decoder {
    Py_buffer scratch; /* [start, end) is received and not parsed yet */
    size_t start, end;
    bool has_header; /* and its body is not taken yet */
    struct frame header;
    size_t body_bytes; /* control, and the payload unless that is skipped */
    Py_buffer large; /* its first ``filled`` bytes are received; without ``obj`` there is none */
    size_t filled;
    size_t skip_bytes; /* of a payload that is still to come, and is thrown away */
};

/* These two return false with an exception set. */
bool decoder_init(struct decoder *decoder);
bool decoder_use_buffer(struct decoder *decoder, PyObject *view);
void decoder_free(struct decoder *decoder);

/* Where the next bytes go. Empty only while a whole frame is not taken, or decoder_needs_buffer(). */
struct window decoder_room(struct decoder *decoder);
/* The same as a memoryview. */
PyObject *decoder_writable(struct decoder *decoder);
void decoder_received(struct decoder *decoder, size_t count);

/* The bytes of the next header, if it is whole and the frame before it was taken. */
const unsigned char *decoder_next_header(struct decoder *decoder);
/* That header is accepted. */
void decoder_begin(struct decoder *decoder, const struct frame *header, bool wants_payload);
bool decoder_needs_buffer(const struct decoder *decoder);
bool decoder_has_frame(const struct decoder *decoder);
bool decoder_is_inside_frame(const struct decoder *decoder);
/* Takes the body of that frame: bytes, and a memoryview or None. False: an exception is set. */
bool decoder_take(struct decoder *decoder, PyObject **control, PyObject **payload);
