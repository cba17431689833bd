#include "cache/kept_opens.h"

/* The kernel counts its requests in steps of two. Volatile: the process may be killed between any two stores. */
static volatile struct kept_open *place_of(const Py_buffer *memory, uint64_t handle)
{
    return (struct kept_open *)memory->buf + (handle >> 1) % ((size_t)memory->len / sizeof(struct kept_open));
}

bool keep_open(const Py_buffer *memory, uint64_t handle, uint64_t node)
{
    volatile struct kept_open *place = place_of(memory, handle);

    if (place->handle)
        return false;
    place->node = node;
    place->handle = handle;
    return true;
}

bool drop_kept_open(const Py_buffer *memory, uint64_t handle)
{
    volatile struct kept_open *place = place_of(memory, handle);

    if (place->handle != handle)
        return false;
    place->handle = 0;
    return true;
}
