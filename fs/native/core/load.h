/*
 * Counts all requests of the kernel by the user and the cgroup of their thread, whether C or Python answers them.
 * Python takes the counts, and decides which job a cgroup is (fs/fuse/job_load.py).
 *
 * Reading /proc/PID/cgroup may wait for a process that waits for this mount. So a thread does only that, as soon as a
 * caller is new. It needs no interpreter, because the caller may live for only a millisecond.
 */
#pragma once

#include "core/request.h"
#include "core/state.h"

struct cost {
    enum resource resource;
    uint32_t amount;
};

struct cost cost_of(const struct request *request);

/* Call once for each request that was read, under the lock. NULL: no program has made it. */
struct caller *load_request(struct load *load, const struct request *request, struct cost cost);

/* Its reply, with a body of ``size`` bytes, is about to be sent. Any thread may call it. */
void load_reply(struct load *load, uint64_t unique, size_t size);

extern PyMethodDef load_methods[];
