/* The methods with which Python has slow servers handled, and learns what the engine has measured. */
#include "module.h"

PyObject *method_review(PyObject *self, PyObject *Py_UNUSED(args))
{
    struct engine *engine = locked(self);
    bool is_busy = !engine->is_closed && hedges_review(engine);

    engine_unlock(engine);
    return PyBool_FromLong(is_busy);
}

PyObject *method_trouble(PyObject *self, PyObject *args)
{
    struct trouble trouble = {0};
    const struct trouble *found;
    unsigned long long chunk;
    struct engine *engine;
    uint8_t fragment;

    if (!PyArg_ParseTuple(args, "Kb", &chunk, &fragment))
        return NULL;
    engine = locked(self);
    if ((found = troubles_find(engine, &(struct range){.chunk = chunk, .fragment = fragment}, now_in_us())))
        trouble = *found;
    engine_unlock(engine);
    return Py_BuildValue("IN", trouble.target, PyBool_FromLong(trouble.is_late));
}

PyObject *method_forget_error(PyObject *self, PyObject *args)
{
    unsigned long long chunk;
    struct engine *engine;
    uint8_t fragment;

    if (!PyArg_ParseTuple(args, "Kb", &chunk, &fragment))
        return NULL;
    engine = locked(self);
    troubles_forget_error(engine, &(struct range){.chunk = chunk, .fragment = fragment});
    engine_unlock(engine);
    Py_RETURN_NONE;
}

PyObject *method_take_work(PyObject *self, PyObject *Py_UNUSED(args))
{
    PyObject *list = PyList_New(0);
    const struct map *map = &engine_of(self)->map;

    for (size_t i = 0; i < map->targets_count; i++) {
        struct engine *engine = locked(self);
        struct target *target = &map->targets[i];
        struct untaken done = target->untaken;
        int64_t busy_us = target->server->pace.untaken_us;
        uint32_t id = target->id;

        target->untaken = (struct untaken){0};
        target->server->pace.untaken_us = 0;
        engine_unlock(engine);
        if (done.replies || busy_us)
            append(&list, Py_BuildValue("IKKLL", id, done.replies, done.bytes, done.wait_us, busy_us));
    }
    return list;
}

PyObject *method_work_of(PyObject *self, PyObject *args)
{
    unsigned long long bytes = 0;
    long long busy_us = 0;
    struct engine *engine;
    unsigned number;

    if (!PyArg_ParseTuple(args, "I", &number))
        return NULL;
    engine = locked(self);
    if (number < engine->servers_count) {
        bytes = engine->servers[number]->received_bytes;
        busy_us = engine->servers[number]->pace.total_us;
    }
    engine_unlock(engine);
    return Py_BuildValue("KL", bytes, busy_us);
}

PyObject *method_ahead_bytes(PyObject *self, PyObject *Py_UNUSED(args))
{
    return PyLong_FromSize_t(engine_of(self)->api.ahead_bytes);
}

PyObject *method_wide_bytes(PyObject *self, PyObject *args)
{
    struct range of = {0};

    if (!PyArg_ParseTuple(args, "Ib", &of.chunk_bytes, &of.fragment))
        return NULL;
    return PyLong_FromSize_t(engine_wide_bytes(&engine_of(self)->api, &of));
}
