/*
 * Remembers which groups of callers have used an inode lately, for what the kernel's requests do not say: whose pages
 * it writes back (load.h), and who may be waiting for a lock of the inode (caps.h). Call all under the lock of
 * ``load``.
 */
#pragma once

#include "core/load_state.h"

/* The LOAD_WAYS records among which those of the inode are. */
struct user *users_of(struct load *load, enum use use, uint64_t node);

/* ``now_s`` 0: the use has ended. */
void user_note(struct load *load, enum use use, uint64_t node, struct caller *caller, double now_s);

/* The group of this user. NULL: it is not known, or not yet. */
struct group *user_group(struct user *user);

/* The group is about to be freed. */
void users_forget(struct load *load, const struct group *group);
