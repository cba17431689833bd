/*
 * Files that Python has loaded in bulk, and of which it keeps nothing (fs/vfs/directory_loader.py). A record has all
 * that LOOKUP, GETATTR, GETXATTR, OPEN and READ need, for a file that is leased with one of its names.
 *
 * Python unloads a file whenever it has anything to do with its inode or that name, and then asks the leader as for any
 * other file. While a loaded file is open it also has an entry in opens.c, which counts the opens.
 */
#pragma once

#include <Python.h>

#include <linux/fuse.h>
#include <sys/queue.h>

#include "core/name_table.h"
#include "read/contents.h"

struct loaded {
    struct named key; /* its bytes follow the extents */
    TAILQ_ENTRY(loaded) in_directory;
    struct fuse_attr attr;
    uint64_t data_version;
    char *data; /* all bytes of an inline file, until the kernel has them */
    uint32_t opened_in; /* as in opens.c; so is ``keep`` */
    uint8_t extents_count;
    bool keep : 1, is_bare : 1, in_cache : 1, is_prefetched : 1;
    struct extent extents[];
};

TAILQ_HEAD(loaded_list, loaded);

struct loaded_directory {
    uint64_t node;
    struct loaded_list files; /* in the order of loading, which is that of a listing; never empty */
    TAILQ_ENTRY(loaded_directory) in_order;
    double used_s;
    size_t data_bytes;
    uint64_t last_opened;
    unsigned streak; /* files that were opened in the order of the list */
};

/* --- loaded.c: the table --- */

/* NULL if it is not there. */
struct loaded *loaded_find(uint64_t node);
struct loaded *loaded_find_name(uint64_t parent, const char *bytes, size_t length);
/* Its directory, which counts as used now. */
struct loaded_directory *loaded_use(const struct loaded *file);
/* As load() for Python. */
void loaded_put(const struct loaded *fields, const void *extents, const char *data, size_t size);
void loaded_drop_data(struct loaded *file);
void loaded_end(void);

extern PyMethodDef loaded_methods[], loaded_replies_methods[];

/* --- loaded_requests.c: its answers --- */

/* Return false if another handler has to answer the request. */
bool lookup_loaded(const struct fuse_in_header *header, const void *body, size_t size);
bool stat_loaded(const struct fuse_in_header *header, const void *body, size_t size);
bool read_loaded(const struct fuse_in_header *header, const void *body, size_t size); /* of an inline file */
/* Call after its OPEN was answered. */
void loaded_opened(struct loaded *file);
void loaded_requests_end(void);

extern PyMethodDef loaded_requests_methods[];

/* --- references.c --- */

/* False: there is no memory. */
bool references_add(const struct loaded *file);
void references_end(void);

extern PyMethodDef references_methods[];
