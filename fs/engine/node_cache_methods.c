/* The methods with which Python stands between the engine and the server of the node's cache (node_cache.c). */
#include "module.h"

/* Workers read the directory without the lock, so it is set once, before the first read. */
PyObject *method_set_node_cache(PyObject *self, PyObject *args)
{
    const char *directory;
    struct engine *engine;
    int is_direct;

    if (!PyArg_ParseTuple(args, "yp", &directory, &is_direct))
        return NULL;
    if (*engine_of(self)->node_cache.directory)
        return PyErr_Format(PyExc_ValueError, "the engine has a node's cache already");
    engine = locked(self);
    if (strlen(directory) < sizeof engine->node_cache.directory)
        strcpy(engine->node_cache.directory, directory);
    engine->node_cache.is_direct = is_direct;
    engine->node_cache.asks_server = true;
    return unlocked(engine);
}

PyObject *method_wants_room(PyObject *self, PyObject *Py_UNUSED(args))
{
    struct engine *engine = locked(self);
    bool wants = engine->node_cache.wants_room;

    engine_unlock(engine);
    return PyBool_FromLong(wants);
}

PyObject *method_take_kept(PyObject *self, PyObject *Py_UNUSED(args))
{
    PyObject *folders = PyList_New(0);
    struct engine *engine = locked(self);
    struct node_cache *cache = &engine->node_cache;
    unsigned long long held_bytes, waiting_bytes = cache->waiting_bytes + cache->writing_bytes;
    struct kept kept = cache->kept;

    if (!kept.data_bytes && !waiting_bytes && !cache->wants_room)
        cache->room_bytes = 0;
    held_bytes = cache->room_bytes + cache->writing_bytes;
    cache->kept = (struct kept){0};
    cache->wants_room = false;
    engine_unlock(engine);
    for (size_t i = 0; i < CACHE_FOLDERS; i++)
        append(&folders, PyLong_FromUnsignedLongLong(kept.folder_bytes[i]));
    return Py_BuildValue("NKiKK", folders, (unsigned long long)kept.data_bytes, kept.failure, held_bytes,
                         waiting_bytes);
}

PyObject *method_set_room(PyObject *self, PyObject *args)
{
    int expects_more, asks_server;
    struct node_cache *cache;
    struct engine *engine;
    long long more_bytes;

    if (!PyArg_ParseTuple(args, "Lpp", &more_bytes, &expects_more, &asks_server))
        return NULL;
    engine = locked(self);
    cache = &engine->node_cache;
    cache->room_bytes = more_bytes < 0 ? 0 : cache->room_bytes + (size_t)more_bytes;
    cache->low_bytes = (cache->room_bytes - smaller(cache->room_bytes, cache->waiting_bytes)) / 2;
    cache->expects_room = expects_more;
    cache->asks_server = asks_server;
    if (!asks_server)
        queue_reroute(engine, &cache->missed, 0);
    return unlocked(engine);
}

PyObject *method_take_misses(PyObject *self, PyObject *Py_UNUSED(args))
{
    struct {
        struct range at;
        unsigned slot, target;
    } found[ASKED_MAX];
    struct engine *engine = locked(self);
    struct node_cache *cache = &engine->node_cache;
    size_t count = 0;
    struct run *run;
    PyObject *list;

    for (unsigned slot = 0; slot < ASKED_MAX && (run = queue_first(&cache->missed)); slot++) {
        if (cache->asked[slot])
            continue;
        queue_remove(run);
        cache->asked[slot] = run;
        found[count].at = run->at;
        found[count].slot = slot;
        found[count++].target = run->target;
    }
    engine_unlock(engine);
    list = PyList_New(0);
    for (size_t i = 0; i < count; i++)
        append(&list,
               Py_BuildValue("IIy#", found[i].slot, found[i].target, &found[i].at, (Py_ssize_t)sizeof found[i].at));
    return list;
}

/* Only Python's thread changes ``asked``, and ends the runs that are there. */
PyObject *method_end_miss(PyObject *self, PyObject *args)
{
    struct engine *engine = engine_of(self);
    const struct run *run;
    char *buffer = NULL;
    Py_buffer data;
    unsigned slot;

    if (!PyArg_ParseTuple(args, "Iz*", &slot, &data))
        return NULL;
    run = slot < ASKED_MAX ? engine->node_cache.asked[slot] : NULL; /* NULL: the engine was closed */
    if (run && data.buf && data.len == run->at.length && (buffer = buffer_take(&engine->buffers, run->at.length)))
        memcpy(buffer, data.buf, run->at.length);
    PyBuffer_Release(&data);
    engine_lock(engine);
    if (run)
        node_cache_answered(engine, slot, buffer);
    return unlocked(engine);
}
