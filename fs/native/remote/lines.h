/*
 * The lines (line.h) that Python has handed over, by their keys. Only the serving thread uses them.
 */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdint.h>

#include "remote/line.h"

/* NULL: there is none, or it has ended. */
struct line *lines_find(uint64_t key);

/* Closes all. */
void lines_end(void);

extern PyMethodDef lines_methods[]; /* the functions that Python calls */
