/* The part of a buffer that is not read, or not written, yet. */
#pragma once

#include <assert.h>
#include <stddef.h>

struct window {
    char *at;
    size_t left;
};

static inline void advance(struct window *window, size_t count)
{
    assert(count <= window->left);
    window->at += count;
    window->left -= count;
}
