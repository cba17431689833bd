#include <Python.h>

#include "lookup.h"

#include <endian.h>

/* Neighbours in the index cost little beside the call, and an epoch will ask for them. */
#define NEIGHBOURS_MAX 64

/* Returns how many rows it has written to ``found``, or -1. */
static ssize_t ask_python(struct disk *disk, const uint64_t *keys, size_t count, struct keyed_row *found)
{
    size_t neighbours = rows_have_room(&disk->rows) ? NEIGHBOURS_MAX : 0;
    PyObject *function, *rows = NULL;
    PyGILState_STATE state;
    ssize_t result = -1;

    if (!disk->target) /* its server may have stopped, and the interpreter with it */
        return -1;
    state = PyGILState_Ensure();
    function = Py_XNewRef((PyObject *)disk->read_rows);
    if (function)
        rows = PyObject_CallFunction(function, "y#n", keys, (Py_ssize_t)(count * sizeof *keys), (Py_ssize_t)neighbours);
    if (function && !rows)
        PyErr_WriteUnraisable(function);
    if (rows && PyBytes_Check(rows)) {
        size_t bytes = PyBytes_GET_SIZE(rows);

        if (bytes % sizeof *found == 0 && bytes / sizeof *found <= count + neighbours) {
            memcpy(found, PyBytes_AS_STRING(rows), bytes);
            result = (ssize_t)(bytes / sizeof *found);
        }
    }
    Py_XDECREF(rows);
    Py_XDECREF(function);
    PyGILState_Release(state);
    return result;
}

void lookup_rows(struct disk *disk, struct lookup *lookups, size_t count, bool uses_cache)
{
    struct keyed_row found[GET_MANY_CHUNKS_MAX + NEIGHBOURS_MAX];
    uint64_t keys[GET_MANY_CHUNKS_MAX];
    uint64_t drops = disk->rows.drops;
    size_t misses = 0;
    ssize_t rows, next = 0;

    assert(count <= GET_MANY_CHUNKS_MAX);
    for (struct lookup *one = lookups; one < lookups + count; one++) {
        one->result = uses_cache && rows_find(&disk->rows, htobe64(one->chunk), &one->row) ? FOUND : UNKNOWN;
        if (one->result != FOUND)
            keys[misses++] = htobe64(one->chunk);
    }
    if (!misses || (rows = ask_python(disk, keys, misses, found)) < 0)
        return;
    for (struct lookup *one = lookups; one < lookups + count; one++) {
        if (one->result == FOUND)
            continue;
        one->result = next < rows && found[next].key == htobe64(one->chunk) ? FOUND : ABSENT;
        if (one->result == FOUND)
            one->row = found[next++].row;
    }
    for (ssize_t at = 0; at < rows; at++)
        rows_add(&disk->rows, &found[at], drops);
}
