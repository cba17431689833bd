/* The attributes of inodes that Python has offered: what a LOOKUP or GETATTR says of them (names.h). Each is withdrawn before
 * Python would say something else. Only the thread that answers the kernel uses this table. */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stdint.h>

#define NODE_ATTRIBUTES_MAX 262144 /* inodes; further ones are not added. As many as Python caches (fs/meta/lease_table.py) */

/* Replaces those that were offered before. False: there is no room, or no memory; then there are none of this inode. */
bool node_attributes_offer(uint64_t node, const struct fuse_attr *attr);

/* NULL: Python has to be asked. Good until the next call that changes the table. */
const struct fuse_attr *node_attributes_find(uint64_t node);

void node_attributes_withdraw(uint64_t node);
void node_attributes_withdraw_all(void);
