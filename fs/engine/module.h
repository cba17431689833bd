/*
 * The engine as Python sees it. fs/engine/interface.py documents the methods. No Python object is made or released
 * while the engine's lock is held: the garbage collector could run, and a view takes that lock when it is freed.
 */
#pragma once

#include <Python.h>

#include "engine.h"

typedef struct {
    PyObject_HEAD
    struct engine *engine;
} EngineObject;

static inline struct engine *engine_of(PyObject *self)
{
    return ((EngineObject *)self)->engine;
}

static inline struct engine *locked(PyObject *self)
{
    engine_lock(engine_of(self));
    return engine_of(self);
}

static inline PyObject *unlocked(struct engine *engine)
{
    engine_unlock(engine);
    Py_RETURN_NONE;
}

/* Appends and releases ``item``. After a failure ``*list`` is NULL, and an exception is set. */
static inline void append(PyObject **list, PyObject *item)
{
    if (*list && (!item || PyList_Append(*list, item)))
        Py_CLEAR(*list);
    Py_XDECREF(item);
}

/* views.c: the methods that take or return bytes of chunks. */
extern PyTypeObject view_type;
PyObject *method_submit(PyObject *self, PyObject *args);
PyObject *method_finished(PyObject *self, PyObject *args);
PyObject *method_peek(PyObject *self, PyObject *args);
PyObject *method_spend(PyObject *self, PyObject *args);
PyObject *method_put(PyObject *self, PyObject *args);

/* fills.c */
extern PyTypeObject sink_type;
PyObject *method_fill(PyObject *self, PyObject *args);

/* links.c */
PyObject *method_wanted_links(PyObject *self, PyObject *args);
PyObject *method_add_link(PyObject *self, PyObject *args);
PyObject *method_set_cut(PyObject *self, PyObject *args);
PyObject *method_no_link(PyObject *self, PyObject *args);
PyObject *method_end_links(PyObject *self, PyObject *args);
PyObject *method_close_links(PyObject *self, PyObject *args);
PyObject *close_links(PyObject *self, int64_t idle_ms);

/* node_cache_methods.c */
PyObject *method_set_node_cache(PyObject *self, PyObject *args);
PyObject *method_wants_room(PyObject *self, PyObject *args);
PyObject *method_take_kept(PyObject *self, PyObject *args);
PyObject *method_set_room(PyObject *self, PyObject *args);
PyObject *method_take_misses(PyObject *self, PyObject *args);
PyObject *method_end_miss(PyObject *self, PyObject *args);

/* speeds.c */
PyObject *method_review(PyObject *self, PyObject *args);
PyObject *method_trouble(PyObject *self, PyObject *args);
PyObject *method_forget_error(PyObject *self, PyObject *args);
PyObject *method_work_of(PyObject *self, PyObject *args);
PyObject *method_take_work(PyObject *self, PyObject *args);
PyObject *method_wide_bytes(PyObject *self, PyObject *args);
PyObject *method_ahead_bytes(PyObject *self, PyObject *args);

/* streams.c */
typedef struct {
    PyObject_HEAD
    struct streams streams;
} Streams;

extern PyTypeObject streams_type;
PyObject *method_new_streams(PyObject *module, PyObject *args);

/* program_reads.c */
PyObject *method_read_here(PyObject *self, PyObject *args);
