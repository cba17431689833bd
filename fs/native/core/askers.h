/*
 * The replies that the kernel may not have installed yet, by thread. It installs a reply when the thread that has asked
 * runs next, and so before that thread sends another request (docs/internals/native.md).
 *
 * Any thread may call these functions. A thread id chooses a stripe with a lock of its own, and a few records in that.
 */
#pragma once

#include "core/request.h"
#include "core/state.h"

void askers_init(struct askers *askers);

/* Call for every request that its thread waits for. */
void asker_heard(struct askers *askers, uint32_t thread);

/* Call before a reply that an invalidation of this inode would not make the kernel discard. False: it cannot be
 * tracked, so the kernel must not cache its attributes. */
bool asker_gets(struct askers *askers, const struct request *request, uint64_t node);

/* The same, before a reply of Python with expiring names (cache/expiring.h). */
bool asker_gets_names(struct askers *askers, uint32_t thread, uint64_t directory);

/* Call when the receivers have ended. */
void askers_end(struct askers *askers);

extern PyMethodDef askers_methods[];
