/*
 * Holds back the requests of a job that is above its limit. Python sets the rates (fs/fuse/job_load.py).
 *
 * A request waits here before any handler has seen it, as if the kernel had sent it later. So it has no worker, no
 * lease and no place in the queue of changes. It may have locks of the kernel, though:
 *
 * - A change of a name has that of its directory. So it passes on credit, and the thread waits where it has none: after
 *   a CREATE at its close, and otherwise in its next path walk. That sends a GETATTR before it locks the directory,
 *   because the change has made the kernel drop the directory's attributes (fuse_dir_changed, fuse_permission).
 * - A READ or WRITE has those of its pages. It passes while the mount drops pages of that file, as for a recall.
 * - No request with such a lock waits for its job's caps while a job without caps uses the inode. On a file it is not
 *   paid for either, because the debt would hold up that job's next use.
 *
 * A signal does not end the wait. Python finds the threads that are being killed, as in fs/fuse/abandoned_calls.py.
 */
#pragma once

#include "core/request.h"
#include "core/state.h"

void caps_init(struct load *load);

/* Counts a request that was read (load.h). False: the caller is done with it. Any thread may call it. */
bool caps_admit(struct session *session, const struct request *request);

/* Moves a request that has waited enough to ``message``, and returns its size; 0: there is none. Call it when
 * ``load->timer`` is readable. */
size_t caps_take(struct load *load, void *message);

/* Answers all that wait with EIO. Call it when the receivers have ended. */
void caps_end(struct device *device);

extern PyMethodDef caps_methods[];
