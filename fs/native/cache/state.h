/* The part of `struct session` for what is cached beside the records.
 * It has only types, so that session.h depends on no code that uses the session. */
#pragma once

#include <Python.h>

#include <stdatomic.h>

#include "cache/kept_opens.h"
#include "cache/records.h"
#include "core/node_table.h"
#include "transport/native/constants.h"
#include "transport/native/frame.h"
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
    unsigned pauses; /* the pauses of all directories */
    struct expiring_tables {
        uint32_t names[EXPIRING_NAMES];
        struct expiring_directory {
            uint32_t granted, pauses;
        } directories[EXPIRING_DIRECTORIES];
    } *tables; /* NULL: nothing is granted */
};

/* --- given.h ------------------------------------------------------------------------------------------------------ */

struct given_names {
    struct hash_table nodes, places;
    struct given_order {
        TAILQ_HEAD(given_list, given_name) names; /* the one that the kernel has got longest ago first */
        size_t count;
        bool has_evicted;
    } directories, others;
    uint64_t moment; /* counts the names that the kernel has got */
};

/* --- known.h ------------------------------------------------------------------------------------------------------ */

struct known {
    PyObject *owner; /* the tuple of the others; NULL: there are none */
    PyObject *leases, *invalidated, *names, *pages, *directories, *inodes;
};

/* --- misses.h and reader_links.h ---------------------------------------------------------------------------------- */

#define MISSES_OF_LINK 64
#define MISSES_LOADED_MAX 1024 /* until Python has taken note of them, and evicted as many if memory is short */
#define LOOKUP_FRAME_BYTES_MAX (FRAME_HEADER_BYTES + NAME_BYTES_MAX + 32)

struct miss {
    TAILQ_ENTRY(miss) in_list;
    struct fuse_in_header header;
    char name[NAME_BYTES_MAX + 1];
    size_t length;
    uint64_t directory, id; /* the former as the metadata service numbers it */
    PyObject *lease; /* owned */
    double asked_s;
    unsigned char *reply; /* control and payload; NULL: there is none */
    size_t control_bytes, payload_bytes;
};

TAILQ_HEAD(miss_list, miss);

struct reader_link {
    struct stream *stream; /* NULL: the rest is zero, except for the owner */
    PyObject *owner; /* keeps the stream's channel alive */
    struct miss_list asked; /* the oldest first */
    unsigned count;
    uint64_t last_id;
    double delay_s; /* a moving average */
    bool is_quiet; /* the last wait has seen no input */
    struct frame frame;
    unsigned char header[FRAME_HEADER_BYTES], *body; /* the latter is NULL until the former is complete */
    size_t done_bytes, output_bytes;
    unsigned char output[MISSES_OF_LINK * LOOKUP_FRAME_BYTES_MAX];
};

struct misses {
    unsigned long long root;
    int wake; /* an eventfd; -1: no reader is asked */
    bool has_woken, wants_link;
    uint64_t opens; /* the opens of the extension, at the last miss */
    unsigned unopened; /* files that were loaded since that number has changed */
    struct miss_list ended;
    struct miss *last; /* the miss that was served again: Python may need its reply */
    size_t loaded_count;
    struct loaded_miss {
        unsigned long long directory, ino, data_bytes;
    } loaded[MISSES_LOADED_MAX];
    struct reader_link links[READER_LINKS_MAX];
};

/* --- opens.h ------------------------------------------------------------------------------------------------------ */

#define JUST_OPENED_MAX 65536 /* files recorded between two calls of just_opened(), or of just_used() */

/* What is not atomic is under the records' lock. */
struct opens {
    atomic_ullong opened; /* opens so far; the next handle is derived from it */
    atomic_ullong held; /* Invariant: the sum of the records' opens */
    bool maps_ids; /* the leader does not accept the kernel's permission checks */
    int64_t root_uid; /* with ``maps_ids``, the owner of root's files; negative: unknown */
    struct outsiders { /* show_outsiders() in fs/native/interface.py */
        bool are_shown;
        size_t count;
        uint32_t uids[OUTSIDERS_MAX];
    } outsiders;
    Py_buffer kept; /* kept_opens.h; buf NULL: handles are not recorded */
    struct file_lists {
        struct file_list {
            size_t count;
            uint64_t nodes[JUST_OPENED_MAX];
        } lists[2]; /* handlers fill one while Python reads the other */
        unsigned filling;
    } just_opened, just_used;
};

/* --- unloaded.h --------------------------------------------------------------------------------------------------- */

struct unloaded {
    /* Inodes whose attributes the kernel may cache: Python invalidates them if the leases end early. The older set is
     * dropped once all its replies have expired. */
    struct shown {
        struct node_table nodes;
        uint32_t until_s;
    } older, newer;
};
