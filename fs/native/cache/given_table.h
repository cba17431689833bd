/* The table of given.h: each name by its inode, by its place, and by its age. The caller holds the records' lock. */
#pragma once

#include "cache/state.h"

struct session;

#define LINKS_MAX 8 /* names of one inode */

struct place {
    uint64_t parent;
    const char *bytes;
    size_t length;
};

struct description {
    uint64_t node, mtime_ns, ctime_ns;
    uint32_t mode, uid, gid;
};

struct given_name {
    struct hash_link by_node, by_place;
    TAILQ_ENTRY(given_name) in_order;
    struct description inode;
    uint64_t parent, moment;
    uint32_t tick; /* of expiring.h */
    bool is_replaced; /* the kernel has since got another inode under this name, so it is not in ``places`` */
    bool is_passed; /* no rename holds it (fs/fuse/lock_barriers.py) */
    uint8_t length;
    char bytes[];
};

struct given_name *given_find(const struct given_names *given, const struct place *place);

/* The inode's name after this one; pass NULL to begin. */
struct given_name *given_next(const struct given_names *given, uint64_t node, const struct given_name *name);

/* A call through this mount has removed the name. A directory stays, because programs may still stand in it. */
void given_remove(struct given_names *given, struct given_name *name);

/* The kernel has only one entry for a directory. */
void given_add(struct session *session, const struct place *place, const struct description *inode);

/* As given_add(), but a directory keeps its names in other parents: the kernel may fail to move its entry. */
void given_add_tentatively(struct session *session, const struct place *place, const struct description *inode);

/* Whether the kernel has got the inode under no other name since. */
bool given_is_last(const struct given_names *given, const struct given_name *name);

/*
 * The next name from which the inode may have moved to this place; pass NULL to begin. That is any other which the
 * kernel has got later than this one. A rename changes the ctime, so links that are used in turn do not count.
 * For a directory it is any other, because the kernel's entry may be at each.
 */
struct given_name *given_next_former(const struct given_names *given, const struct place *place,
                                     const struct description *inode, struct given_name *name);

/* As the kernel does after a RENAME. It may have moved a decoy, so names in other parents stay. */
void given_move(struct session *session, const struct place *from, const struct place *to, bool is_exchange);
