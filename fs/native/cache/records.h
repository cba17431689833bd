/*
 * All that the extension caches under leases: one record for each inode, and one for each name.
 *
 * Python *offers* parts of an inode that it caches itself (offers.c). Or it *loads* a file with all parts and one name,
 * and keeps nothing of it (loaded.h). Both end in invalidate.c.
 *
 * Only Python's thread adds, changes and removes records. So it reads and walks them without the lock, and takes that
 * just to publish a change. Handlers hold the lock, and write only the fields that are marked "use".
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <sys/queue.h>

#include "cache/blob.h"
#include "core/hash_table.h"
#include "fs/engine/contents.h"

#define SHARDS 4096 /* each grows alone, which bounds the time for which that holds the lock */
#define OFFERED_MAX 262144 /* inodes, and names: as many as Python caches (fs/meta/lease_table.py) */
#define ACLS_MAX 1024 /* different access control lists; Python answers for files with further ones */
#define ANY_ATTRIBUTES (PART_ATTRIBUTES | PART_GRANTED)

struct inode_record {
    struct hash_link link;
    uint64_t node; /* the kernel's number */
    struct fuse_attr attr;
    union {
        uint64_t data_version; /* if it is loaded */
        uint64_t size; /* otherwise, for its extents: it may have no attributes */
    };
    struct name_record *loaded_as;
    struct blob *_Atomic data; /* all bytes, or NULL. Use: a loaded file loses them when the kernel has them */
    struct extent *extents;
    uint32_t extents_count;
    atomic_ushort opens; /* use: handles. Only with PART_OPENS */
    uint16_t acl; /* belongs to ``attr``: the result of acl_index(), or 0 */
    uint32_t shown_until_s; /* use: the kernel may cache the attributes of the loaded file for so long */
    uint8_t parts; /* what may be answered: `Part` in fs/native/interface.py */
    uint8_t ending; /* the parts that the invalidation in progress ends */
    atomic_bool keep; /* use: the kernel's pages are current */
    atomic_uchar marks; /* use: the MARK_ bits */
};

enum {
    MARK_OPENED = 1, /* it is among the files that were just opened (opens.h) */
    MARK_USED = 2, /* likewise, those that were just used */
    MARK_WATCHED = 4, /* it can expire, so Python has to learn of each open and close */
};

/* Call it whenever the record gets PART_OPENS. */
static inline void inode_set_watched(struct inode_record *file, bool is_watched)
{
    if (is_watched)
        file->marks |= MARK_WATCHED;
    else if (file->marks & MARK_WATCHED)
        file->marks &= (unsigned char)~MARK_WATCHED;
}

_Static_assert(sizeof(struct inode_record) <= 152, "more than a million files may be loaded");

struct name_record {
    struct hash_link link;
    TAILQ_ENTRY(name_record) in_directory;
    uint64_t parent;
    uint64_t node; /* 0: the name does not exist. It is answered only while that inode has attributes */
    uint8_t length;
    bool is_valid; /* false while it is being added or removed */
    bool is_ending; /* the invalidation in progress ends it */
    bool is_loaded, in_cache; /* the latter: Inode.in_cache of the loaded file */
    bool is_marked; /* as in_cache */
    bool is_single; /* in a shared directory: the kernel may not cache it */
    bool is_prefetched; /* use */
    atomic_bool is_used; /* use: since eviction last passed it */
    char bytes[]; /* not NUL-terminated */
};

TAILQ_HEAD(name_list, name_record);

/* An index of the names with one parent. It exists while there are any. */
struct directory {
    struct hash_link link;
    uint64_t node;
    struct name_list offered, loaded; /* the latter in the order of a listing */
    size_t loaded_count;
    /* Handlers write all the following fields ("use"): */
    TAILQ_ENTRY(directory) in_order; /* while it has loaded files */
    _Atomic double used_s;
    atomic_size_t data_bytes; /* the bytes of its loaded files */
    uint64_t last_opened;
    unsigned streak; /* files that were opened in the order of the list */
};

struct records {
    struct mutex lock;
    pthread_t writer; /* for assertions; 0: none yet */
    bool is_hidden; /* a large invalidation is in progress, and no handler runs */
    struct hash_table inodes[SHARDS], names[SHARDS], directories[SHARDS];
    TAILQ_HEAD(, directory) order; /* the least recently used first */
    size_t inodes_count, loaded_count, offered_names, offered_extents;
    size_t hand; /* the shard of names in which eviction continues */
    atomic_size_t loaded_bytes;
    struct blob *acls[1 + ACLS_MAX]; /* from 1 on; they stay until the records are cleared */
};

void records_init(struct records *records);
/* Frees all records. The receivers must have ended. */
void records_clear(struct records *records);
/* Moves all records, in one step for the handlers, to a table that none of them sees. NULL: there is no memory. */
struct records *records_detach(struct records *records);
/* Frees such a table with its records; any thread may, unless their bytes belong to Python. Returns NULL. */
void *records_free(void *detached);

/* NULL if it is not there. */
struct inode_record *inode_find(const struct records *records, uint64_t node);
struct name_record *name_find(const struct records *records, uint64_t parent, const char *bytes, size_t length);
struct directory *directory_find(const struct records *records, uint64_t node);
/* NULL unless it has one of these parts. */
struct inode_record *inode_with(const struct records *records, uint64_t node, unsigned parts);

/* With the lock: the directory of a loaded file, which counts as used now. */
struct directory *directory_use(struct records *records, const struct inode_record *file, double now_s);
/* Replaces the bytes, and returns the reference to the old ones. With the lock, if a handler can reach them. */
struct blob *inode_swap_data(struct records *records, struct inode_record *inode, struct blob *data);
/* The memory that a loaded file takes, without its bytes. */
size_t loaded_record_bytes(const struct inode_record *file);

/* The rest is for Python's thread, without the lock. */

/* The record after this one; NULL after the last. Pass NULL to begin. */
struct inode_record *inode_next(const struct records *records, const struct inode_record *inode);
struct directory *directory_next(const struct records *records, const struct directory *directory);
struct name_record *name_next(const struct records *records, const struct name_record *name);

/* Each adds a record that must be absent, and that answers nothing yet. NULL: there is no memory, or the node is 0. */
struct inode_record *inode_add(struct records *records, uint64_t node);
struct name_record *name_add(struct records *records, uint64_t parent, const char *bytes, size_t length,
                             bool is_loaded);
/* The record to which an offer adds its part, which the caller must do. NULL: the file is loaded, or there is no room.
 */
struct inode_record *inode_for_offer(struct records *records, uint64_t node);

/* Publishes the attributes as this part, if there is room. */
void inode_offer_attributes(struct records *records, uint64_t node, const struct fuse_attr *attr, unsigned part);
/* Updates a directory's attributes, if they are here, for one file more (1) or less (-1). Returns its new time. */
uint64_t inode_count_entry(struct records *records, uint64_t node, int change, uint64_t at_ns);

/* Both free the record. The inode must have no parts. */
void inode_remove(struct records *records, struct inode_record *inode);
void name_remove(struct records *records, struct name_record *name);
