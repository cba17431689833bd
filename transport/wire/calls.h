/* The requests of one direction that have no answer yet, sorted by id. Credits bound their number. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The peer's requests have only an id. */
struct call {
    uint64_t id;
    double began, timeout_s;
    uint32_t control_bytes_max, payload_bytes_max; /* of its reply */
    bool is_abandoned;
};

struct calls {
    struct call *all;
    size_t count, capacity;
};

/* NULL: there is none. The pointer is valid until the next change. */
struct call *calls_find(const struct calls *calls, uint64_t id);
/* False: there is no memory. */
bool calls_add(struct calls *calls, struct call call);
void calls_remove(struct calls *calls, struct call *call);
