#include "transport/wire/calls.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

/* Of the first call whose id is not below ``id``. */
static size_t position(const struct calls *calls, uint64_t id)
{
    size_t low = 0, high = calls->count;

    while (low < high) {
        size_t middle = (low + high) / 2;

        if (calls->all[middle].id < id)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

struct call *calls_find(const struct calls *calls, uint64_t id)
{
    size_t at = position(calls, id);

    return at < calls->count && calls->all[at].id == id ? &calls->all[at] : NULL;
}

bool calls_add(struct calls *calls, struct call call)
{
    size_t at = position(calls, call.id);

    assert(at == calls->count || calls->all[at].id != call.id);
    if (calls->count == calls->capacity) {
        size_t capacity = 2 * calls->capacity + 4;
        struct call *all = realloc(calls->all, capacity * sizeof *all);

        if (!all)
            return false;
        calls->all = all;
        calls->capacity = capacity;
    }
    memmove(calls->all + at + 1, calls->all + at, (calls->count++ - at) * sizeof call);
    calls->all[at] = call;
    return true;
}

void calls_remove(struct calls *calls, struct call *call)
{
    calls->count--;
    memmove(call, call + 1, (calls->all + calls->count - call) * sizeof *call);
}
