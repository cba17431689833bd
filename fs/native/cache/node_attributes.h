/* The attributes that Python has offered for replies to LOOKUP and GETATTR (names.h). Python withdraws them before
 * they change. */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stdint.h>

#define NODE_ATTRIBUTES_MAX \
    262144 /* inodes; further ones are not added. As many as Python caches (fs/meta/lease_table.py) */

/* Replaces earlier attributes. False: the table is full or there is no memory; the inode then has none here. */
bool node_attributes_offer(uint64_t node, const struct fuse_attr *attr);

/* NULL: ask Python. The pointer is valid until the table changes. */
struct fuse_attr *node_attributes_find(uint64_t node);

void node_attributes_withdraw(uint64_t node);
void node_attributes_withdraw_all(void);
