/* The part of `struct session` for what is cached beside the records.
 * It has only types, so that session.h depends on no code that uses the session. */
#pragma once

#include <Python.h>

#include <stdatomic.h>

#include "cache/kept_opens.h"
#include "cache/records.h"
#include "core/node_table.h"
#include "transport/native/constants.h"
#include "transport/native/msgpack.h"
#include "transport/native/threads.h"

/* --- dirents.h ---------------------------------------------------------------------------------------------------- */

#define NAME_PAGES 16 /* a handle's number chooses one, so a directory that stays open cannot keep it from others */

/* The ``count`` entries that follow the cookie ``after``. */
struct entries {
    struct unpacker names;
    const unsigned char *kinds;
    size_t count;
    uint64_t after;
};

/* ``entries`` begin where the last reply did, because the kernel may have used only a part of that; ``rest`` where it
 * ended. A page without a handle is dropped. Its buffers are released with the next listing, which has the
 * interpreter's lock. */
struct name_page {
    uint64_t handle;
    struct entries entries, rest;
    bool eof;
    Py_buffer names, kinds;
};

struct dirents {
    struct mutex lock; /* only listings take it */
    struct name_page pages[NAME_PAGES];
    char packed[128 * 1024];
};

/* --- expiring.h --------------------------------------------------------------------------------------------------- */

#define EXPIRING_NAMES (1u << 18)
#define EXPIRING_DIRECTORIES (1u << 14)

struct expiring {
    double timeout_s;
    uint32_t now; /* Python advances it, so it stands still while the process is stopped */
    uint32_t granted; /* the last name of all */
    unsigned pauses; /* of all directories */
    struct expiring_tables {
        uint32_t names[EXPIRING_NAMES];
        struct expiring_directory {
            uint32_t granted, pauses;
        } directories[EXPIRING_DIRECTORIES];
    } *tables; /* NULL: nothing is granted */
};

/* --- opens.h ------------------------------------------------------------------------------------------------------ */

#define JUST_OPENED_MAX 65536 /* files recorded between two calls of just_opened(); further ones are dropped */

/* What is not atomic is under the records' lock. */
struct opens {
    atomic_ullong opened; /* opens so far; the next handle is derived from it */
    atomic_ullong held; /* Invariant: the sum of the records' opens, unless opens are refused */
    atomic_bool are_refused;
    bool maps_ids; /* the leader does not accept the kernel's permission checks */
    int64_t root_uid; /* then the owner of root's files; negative: unknown */
    struct outsiders { /* show_outsiders() in fs/native/interface.py */
        bool are_shown;
        size_t count;
        uint32_t uids[OUTSIDERS_MAX];
    } outsiders;
    Py_buffer kept; /* kept_opens.h; buf NULL: handles are not recorded */
    struct opened_list {
        size_t count;
        uint64_t nodes[JUST_OPENED_MAX];
    } lists[2]; /* handlers fill one while Python reads the other */
    unsigned filling;
};

/* --- unloaded.h --------------------------------------------------------------------------------------------------- */

struct unloaded {
    /* Inodes whose attributes the kernel may cache: Python invalidates them if the leases end early. The older set is
     * dropped once all its replies have expired. */
    struct shown {
        struct node_table nodes;
        uint32_t until_s;
    } older, newer;
    struct node_table references; /* where it reports no opens (fs/fuse/kernel_inodes.py) */
};
