/* What Python can do with one socket of a poller: `Socket` in transport/native/sockets.py. */
#pragma once

#include <Python.h>

extern PyTypeObject socket_type;
