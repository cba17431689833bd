/* The files created here that are neither committed nor adopted by Python (creates.h). Each is in one list, and is
 * found by its inode number.
 *
 * A closed file has a **place** in the mount's queue. If its name, times or mode change when other calls have followed,
 * that is a new **version** with a place of its own; a copy of its struct stays in the old place. */
#pragma once

#include "core/lease_clock.h"
#include "create/blocks.h"

#include <limits.h>
#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/queue.h>

#define BUFFERED_SLOTS (4 * BUFFERED_FILES_MAX) /* the numbers have gaps */

enum buffered_lists {
    QUEUED_FILES, /* Python's queue has these places, so their bytes never change */
    CLOSED_FILES, /* the places behind those */
    OPEN_FILES, /* in the order of their creates */
    ENDED_FILES, /* committed or adopted. Their blocks and entries stay until the journal says so */
    BUFFERED_LISTS
};

struct buffered_name;

/* ``data`` has all its bytes. One run of them was written, and the zeros before and after that are holes. It has at
 * most one handle. */
struct buffered_file {
    TAILQ_ENTRY(buffered_file) link;
    enum buffered_lists list;
    struct buffered_file *earlier; /* its version before this one; NULL: none */
    bool is_earlier; /* the file has a later version */
    char *data; /* its block */
    size_t room;
    struct buffered_name *entry; /* among the names of its directory; NULL: that is not granted any more */
    bool is_mapped; /* ids were mapped in its directory */
    uint32_t first_uid;
    bool flushed; /* it has a place: a close has returned since its last write, or it keeps its place */
    bool flushed_empty; /* it had no bytes at that close */
    bool was_read; /* through its handle */
    bool was_spared; /* it was left here once, as the last of the closed files */
    bool synced; /* it is being handed over for an fsync */
    /* The rest is its entry in the journal (journal.h). */
    uint64_t parent, node, handle;
    uint64_t unique; /* the kernel's number of the last request that must not be applied twice */
    uint32_t mode, umask, flags, uid, gid; /* the values in the request */
    uint32_t first_mode, first_gid; /* the new file's mode and group, with what it inherits from its directory */
    bool closed;
    int64_t made_ns, written_ns; /* by present_ns(); written_ns 0: never */
    int64_t directory_ns; /* the mtime and ctime that it gave its directory */
    uint32_t set; /* which of these were set: FATTR_MODE and so on; the mode has no set-id bits */
    uint32_t set_mode, set_uid, set_gid;
    int64_t set_atime_ns, set_mtime_ns;
    int64_t changed_ns; /* when one was set last; 0: never */
    bool was_flushed; /* as ``flushed``, for a successor; it is set before the reply to the close */
    uint32_t allocated; /* the end of what fallocate has promised */
    size_t size; /* the length of ``data`` */
    size_t length;
    char name[NAME_MAX]; /* not NUL-terminated */
    bool keeps_place; /* it was opened again, renamed or unmapped, and stays among the closed files when written */
    uint32_t opcode; /* the operation of the request ``unique``; 0: CREATE */
    uint32_t hole_before, hole_after;
    uint64_t origin; /* the directory from which it was moved; 0: none */
    int64_t origin_ns; /* the mtime and ctime that this gave that directory */
    uint32_t block, version;
    uint64_t place; /* if it is ``flushed`` */
};

TAILQ_HEAD(buffered_list, buffered_file);

struct buffered_files {
    struct buffered_list lists[BUFFERED_LISTS];
    struct buffered_file *slots[BUFFERED_SLOTS]; /* by the number */
    struct blocks blocks;
    uint64_t last_place; /* Python takes the places of its own entries from this, too */
    size_t count, earlier; /* the files, and their earlier versions; without the ended ones */
    size_t bytes;
    size_t limit_count;
    size_t limit_bytes; /* what the mount's reservation covers (fs/data/reservation.py) */
    int wake; /* an eventfd for the next close; -1: none */
};

/* Whether the limits allow another file, and the slot for this inode number is free. */
bool buffered_files_has_room(const struct buffered_files *files, uint64_t node);

/* Whether there is little room left. Then Python gets the LOOKUP before a CREATE, and makes room. */
bool buffered_files_are_crowded(const struct buffered_files *files);

/* Adds an open file; NULL: there is no memory. The caller fills in the rest. */
struct buffered_file *buffered_files_add(struct buffered_files *files, uint64_t node, const char *name, size_t length);

/* NULL if it is not here. */
struct buffered_file *buffered_files_find(const struct buffered_files *files, uint64_t node);

/* Makes room for a file of this size. False: a limit is reached, or there is no memory. */
bool buffered_files_reserve(struct buffered_files *files, struct buffered_file *file, size_t size);

/* To the end of that list. */
void buffered_files_move(struct buffered_files *files, struct buffered_file *file, enum buffered_lists list);

/* Whether a change of it in its place would pass another call, or come too late for its commit. */
bool buffered_files_is_passed(const struct buffered_file *file);

/* Whether its bytes or its size may change here. */
bool buffered_file_may_write(const struct buffered_file *file);

/* Dates a change of its bytes or its size. */
void buffered_file_touch(struct buffered_file *file);

/* It must have room for this size. */
void buffered_file_resize(struct buffered_file *file, size_t size);

static inline size_t buffered_file_run_bytes(const struct buffered_file *file)
{
    return file->size - file->hole_before - file->hole_after;
}

/* Makes it one of the ENDED_FILES, with all its versions. */
void buffered_files_end(struct buffered_files *files, struct buffered_file *file);
void buffered_files_free_ended(struct buffered_files *files);

/* The attributes that programs see. */
void buffered_file_describe(const struct buffered_file *file, struct fuse_attr *attr);
int64_t buffered_file_atime_ns(const struct buffered_file *file);
int64_t buffered_file_mtime_ns(const struct buffered_file *file);
int64_t buffered_file_ctime_ns(const struct buffered_file *file);
