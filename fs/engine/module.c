/* The type Engine, and the methods with which Python supplies it: the map, and local segments. */
#include "module.h"

static unsigned bounded_threads(unsigned count)
{
    return count ? (unsigned)smaller(count, FETCHES_MAX) : 1;
}

static PyObject *method_set_map(PyObject *self, PyObject *args)
{
    struct engine *engine = engine_of(self);
    struct map map = {0}, old = engine->map;
    PyObject *targets, *groups;

    if (!PyArg_ParseTuple(args, "KSS", &map.salt, &targets, &groups))
        return NULL;
    if (!map_set_targets(engine, &map, (void *)PyBytes_AS_STRING(targets),
                         PyBytes_GET_SIZE(targets) / (2 * sizeof(uint32_t))) ||
        !map_set_groups(&map, (void *)PyBytes_AS_STRING(groups), PyBytes_GET_SIZE(groups) / sizeof(uint32_t))) {
        map_free(&map);
        return PyErr_Format(PyExc_ValueError, "the cluster map is malformed, or memory is short");
    }
    engine_lock(engine);
    if (!engine_has_worker(engine))
        workers_reserve(engine);
    map_inherit(&map, &old);
    engine->map = map;
    pace_survey(engine, now_in_us());
    engine_unlock(engine);
    map_free(&old);
    Py_RETURN_NONE;
}

/* --- local disks -------------------------------------------------------------------------------------------------- */

static PyObject *method_unlocated(PyObject *self, PyObject *args)
{
    struct {
        unsigned long long chunk;
        unsigned target, bytes;
    } found[GET_MANY_CHUNKS_MAX];
    PyObject *list;
    struct engine *engine;
    struct run *run;
    unsigned target;
    size_t count = 0;

    if (!PyArg_ParseTuple(args, "I", &target))
        return NULL;
    engine = locked(self);
    for (int is_ahead = 0; is_ahead < 2; is_ahead++) {
        TAILQ_FOREACH (run, is_ahead ? &engine->unlocated.ahead : &engine->unlocated.urgent, in_list) {
            if (count == GET_MANY_CHUNKS_MAX)
                break;
            if (run->local != MAY_LOCATE || (target && run->target != target))
                continue;
            run->local = target ? WAS_REPORTED : MAY_LOCATE;
            found[count].chunk = run->at.chunk;
            found[count].target = run->target;
            found[count++].bytes = run->at.chunk_bytes;
        }
    }
    engine_unlock(engine);
    list = PyList_New(0);
    for (size_t i = 0; i < count; i++)
        append(&list, Py_BuildValue("IKI", found[i].target, found[i].chunk, found[i].bytes));
    return list;
}

static PyObject *method_set_location(PyObject *self, PyObject *args)
{
    unsigned long long chunk, segment, position;
    unsigned target, hashes_offset, data_offset;
    struct engine *engine;

    if (!PyArg_ParseTuple(args, "IKKKII", &target, &chunk, &segment, &position, &hashes_offset, &data_offset))
        return NULL;
    engine = locked(self);
    locations_set(engine, &(struct location){chunk, segment, position, target, hashes_offset, data_offset});
    return unlocked(engine);
}

static PyObject *method_located(PyObject *self, PyObject *args)
{
    unsigned id, remote_ms;
    struct engine *engine;
    struct target *target;

    if (!PyArg_ParseTuple(args, "II", &id, &remote_ms))
        return NULL;
    engine = locked(self);
    if (remote_ms && (target = map_target(&engine->map, id)))
        target->remote_until_ms = stream_now_ms() + remote_ms;
    queue_reroute(engine, &engine->unlocated, id);
    if (queue_first(&engine->unlocated))
        engine_wake_python(engine);
    return unlocked(engine);
}

static PyObject *method_add_segment(PyObject *self, PyObject *args)
{
    unsigned long long key;
    int fd;

    if (!PyArg_ParseTuple(args, "Ki", &key, &fd))
        return NULL;
    local_add_segment(engine_of(self), key, fd);
    Py_RETURN_NONE;
}

static PyObject *method_recall_segments(PyObject *self, PyObject *Py_UNUSED(args))
{
    struct engine *engine = locked(self);

    local_recall_segments(engine);
    return unlocked(engine);
}

static PyObject *method_keep_neighbours(PyObject *self, PyObject *args)
{
    unsigned long long bytes;

    if (!PyArg_ParseTuple(args, "K", &bytes))
        return NULL;
    engine_keep_neighbours(engine_of(self), bytes);
    Py_RETURN_NONE;
}

static PyObject *method_free_idle(PyObject *self, PyObject *args)
{
    unsigned idle_ms;

    if (!PyArg_ParseTuple(args, "I", &idle_ms))
        return NULL;
    return PyLong_FromSize_t(buffers_free_idle(&engine_of(self)->buffers, idle_ms));
}

static PyObject *method_give_up(PyObject *self, PyObject *args)
{
    unsigned waited_ms, count;
    struct engine *engine;

    if (!PyArg_ParseTuple(args, "I", &waited_ms))
        return NULL;
    engine = locked(self);
    if (engine->map.targets)
        workers_reserve(engine); /* for the runs of those that hang */
    count = local_give_up(engine, waited_ms);
    engine_unlock(engine);
    return PyLong_FromUnsignedLong(count);
}

/* --- the engine as a whole ---------------------------------------------------------------------------------------- */

static PyObject *method_limit_threads(PyObject *self, PyObject *args)
{
    unsigned count;
    struct engine *engine;

    if (!PyArg_ParseTuple(args, "I", &count))
        return NULL;
    engine = locked(self);
    engine->workers.allowed = bounded_threads(count);
    return unlocked(engine);
}

static PyObject *method_wants_extra(PyObject *self, PyObject *Py_UNUSED(args))
{
    struct engine *engine = locked(self);
    bool wants = engine->extra_until_ms;

    engine_unlock(engine);
    return PyBool_FromLong(wants);
}

static PyObject *method_limit_extra(PyObject *self, PyObject *args)
{
    unsigned long long bytes;
    struct engine *engine;

    if (!PyArg_ParseTuple(args, "K", &bytes))
        return NULL;
    engine = locked(self);
    cache_limit_extra(engine, bytes);
    return unlocked(engine);
}

static PyObject *method_clear(PyObject *self, PyObject *Py_UNUSED(args))
{
    engine_clear(engine_of(self));
    Py_RETURN_NONE;
}

static PyObject *method_take_counts(PyObject *self, PyObject *Py_UNUSED(args))
{
    PyObject *list = PyList_New(0);
    struct engine *engine = locked(self);
    uint64_t counters[COUNTER_COUNT];

    memcpy(counters, engine->counters, sizeof counters);
    memset(engine->counters, 0, sizeof counters);
    engine_unlock(engine);
    for (size_t i = 0; i < COUNTER_COUNT; i++)
        append(&list, PyLong_FromUnsignedLongLong(counters[i]));
    return list;
}

static PyObject *method_capsule(PyObject *self, PyObject *Py_UNUSED(args))
{
    return PyCapsule_New(&engine_of(self)->api, ENGINE_CAPSULE, NULL);
}

static PyObject *method_close(PyObject *self, PyObject *Py_UNUSED(args))
{
    engine_close(engine_of(self));
    return close_links(self, 0);
}

static void engine_free(PyObject *self)
{
    Py_XDECREF(method_close(self, NULL));
    engine_leave(locked(self));
    PyObject_Free(self);
}

#define METHOD(name, flags) {#name, method_##name, flags, NULL}

static PyTypeObject engine_type = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "_read_engine.Engine",
    .tp_basicsize = sizeof(EngineObject),
    .tp_dealloc = engine_free,
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_methods =
        (PyMethodDef[]){
            METHOD(submit, METH_VARARGS),
            METHOD(fill, METH_VARARGS),
            METHOD(read_here, METH_VARARGS),
            METHOD(finished, METH_NOARGS),
            METHOD(peek, METH_VARARGS),
            METHOD(spend, METH_VARARGS),
            METHOD(put, METH_VARARGS),
            METHOD(clear, METH_NOARGS),
            METHOD(set_map, METH_VARARGS),
            METHOD(wanted_links, METH_NOARGS),
            METHOD(add_link, METH_VARARGS),
            METHOD(no_link, METH_VARARGS),
            METHOD(set_cut, METH_VARARGS),
            METHOD(work_of, METH_VARARGS),
            METHOD(end_links, METH_NOARGS),
            METHOD(close_links, METH_VARARGS),
            METHOD(review, METH_NOARGS),
            METHOD(trouble, METH_VARARGS),
            METHOD(take_work, METH_NOARGS),
            METHOD(ahead_bytes, METH_NOARGS),
            METHOD(wide_bytes, METH_VARARGS),
            METHOD(wants_extra, METH_NOARGS),
            METHOD(limit_extra, METH_VARARGS),
            METHOD(unlocated, METH_VARARGS),
            METHOD(set_location, METH_VARARGS),
            METHOD(located, METH_VARARGS),
            METHOD(add_segment, METH_VARARGS),
            METHOD(recall_segments, METH_NOARGS),
            METHOD(give_up, METH_VARARGS),
            METHOD(set_node_cache, METH_VARARGS),
            METHOD(wants_room, METH_NOARGS),
            METHOD(take_kept, METH_NOARGS),
            METHOD(set_room, METH_VARARGS),
            METHOD(take_misses, METH_NOARGS),
            METHOD(end_miss, METH_VARARGS),
            METHOD(keep_neighbours, METH_VARARGS),
            METHOD(free_idle, METH_VARARGS),
            METHOD(limit_threads, METH_VARARGS),
            METHOD(take_counts, METH_NOARGS),
            METHOD(capsule, METH_NOARGS),
            METHOD(close, METH_NOARGS),
            METHOD(forget_error, METH_VARARGS),
            {NULL, NULL, 0, NULL},
        },
};

static PyObject *method_new_engine(PyObject *Py_UNUSED(module), PyObject *args)
{
    unsigned long long cache_bytes, spent_bytes_max;
    unsigned threads, cores;
    int timeout_ms, wake;
    EngineObject *self;

    if (!PyArg_ParseTuple(args, "KKIIii", &cache_bytes, &spent_bytes_max, &threads, &cores, &timeout_ms, &wake) ||
        !(self = PyObject_New(EngineObject, &engine_type)))
        return NULL;
    if ((self->engine = engine_new(cache_bytes, spent_bytes_max, bounded_threads(threads), cores, timeout_ms, wake)))
        return (PyObject *)self;
    PyErr_SetFromErrno(PyExc_OSError);
    PyObject_Free(self);
    return NULL;
}

static PyMethodDef functions[] = {
    METHOD(new_engine, METH_VARARGS), METHOD(new_streams, METH_NOARGS), {NULL, NULL, 0, NULL}};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_read_engine", .m_size = -1,
                                        .m_methods = functions};

PyMODINIT_FUNC PyInit__read_engine(void)
{
    if (PyType_Ready(&view_type) || PyType_Ready(&sink_type) || PyType_Ready(&engine_type) ||
        PyType_Ready(&streams_type))
        return NULL;
    return PyModule_Create(&definition);
}
