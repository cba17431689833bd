/*
 * Counts all requests of the kernel by the user and the cgroup of their thread, whether C or Python answers them.
 * Python takes the counts, and decides which job a cgroup is (fs/fuse/job_load.py).
 *
 * Two kinds of request count for another than their thread. Mapped pages are written back for the last group that could
 * have mapped the file. A process of root that loads pages for a program names that by FOR_THREAD_IOCTL.
 *
 * Reading /proc/PID/cgroup may wait for a process that waits for this mount. So a thread does only that, as soon as a
 * caller is new. It needs no interpreter, because the caller may live for only a millisecond.
 */
#pragma once

#include "core/request.h"
#include "core/state.h"

struct cost {
    uint32_t amounts[RESOURCES];
    bool closes_new_file; /* the file's change was counted at its open */
};

/* Call once for each request that was read, under the lock. NULL: no program has made it. Fills ``cost``. */
struct caller *load_request(struct load *load, const struct request *request, struct cost *cost);

/* Its reply, with a body of ``size`` bytes, is about to be sent. Any thread may call it. */
void load_reply(struct load *load, uint64_t unique, size_t size);

extern PyMethodDef load_methods[];
