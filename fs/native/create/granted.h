/* Directories in which files are created without a request to Python (makes.h): the attributes of each, and every name
 * that exists in it or may exist. */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "create/made_files.h"
#include "core/name_table.h"

struct made_name {
    struct named key;
    struct made_file *file; /* the file of this name; NULL: it is not here, ask Python */
    char bytes[];
};

struct grant {
    uint64_t node;
    uint32_t uid; /* the user who may create files in it regardless of groups, besides root */
    uint32_t small_files; /* that were closed here since Python last took over an open one */
    bool over; /* no more creates or negative lookups are answered */
    bool described; /* the attributes are current */
    struct fuse_attr attr;
    struct name_table names; /* all names that exist in it or may exist */
};

/* NULL if it is not granted. The pointer is valid until a grant is added or removed. */
struct grant *granted_find(uint64_t node);

/* NULL if the table is full, or the directory is granted already. */
struct grant *granted_add(uint64_t node, uint32_t uid);

void granted_end(struct grant *grant);
void granted_end_all(void);
size_t granted_count(void);

/* The name at the start of these bytes, with its length in *length. False: it is not a valid file name. */
bool granted_parse(const char *bytes, size_t size, size_t *length);

/* NULL: there is no such name in the directory. */
struct made_name *granted_name(const struct grant *grant, const char *bytes, size_t length);

/* Records that the name exists or may exist. NULL: there is no memory or the table is full, which ends the grant. */
struct made_name *granted_note(struct grant *grant, const char *bytes, size_t length);

/* Removes the name of a file that was not created after all. */
void granted_forget(struct grant *grant, struct made_name *name);

/* Updates the directory's attributes for one more file. */
void granted_count_made(struct grant *grant, int64_t made_ns);
