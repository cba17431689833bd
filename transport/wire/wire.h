/*
 * The frames, credits and deadlines of one connection; `Wire` in frame.py describes the type. It has neither a socket
 * nor a clock, so simulations run the same code as servers do.
 */
#pragma once

#include "transport/wire/decoder.h"

extern PyTypeObject wire_type;

struct decoder *wire_decoder(PyObject *wire);
