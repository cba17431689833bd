/* Directories in which files are created without a request to Python (creates.h). Only for Python's thread.
 *
 * A leased one lists every name that exists or may exist, and its attributes are in its record, as PART_GRANTED. A
 * shared one lists the names that are claimed and free, and those of its buffered files. */
#pragma once

#include "core/hash_table.h"
#include "core/node_table.h"
#include "create/buffered_files.h"

struct request;
struct session;

struct buffered_name {
    struct hash_link link;
    struct buffered_file *file; /* the file of this name; NULL: it is not here */
    size_t length;
    char bytes[];
};

struct grant {
    uint64_t node;
    int64_t gid; /* the group of new files; negative: that of their creator */
    int32_t permitted; /* the permission bits that its default access control list allows; negative: it has none */
    uint64_t kind; /* a new file inherits the same from all directories of one kind; 0: it is like no other, and takes
                      no steps */
    bool is_mapped; /* files are created for one caller only, and get another owner */
    int64_t caller_uid; /* negative: none */
    uint32_t caller_gid, owner_uid, owner_gid;
    char *acl; /* its own list; owned */
    size_t acl_size;
    uint32_t small_files; /* how many files were closed here since Python last took over an open one */
    bool over; /* no more creates or negative lookups are answered */
    bool is_shared;
    uint32_t buffered; /* how many of its files are here */
    int64_t changed_ns; /* if it is leased: the last time that their creates and renames have given it */
    uint32_t made; /* if it is shared: how many of its free names were used since Python last offered one */
    struct hash_table names;
};

/* NULL if it is not granted. The pointer is valid until a grant is added or removed. */
struct grant *granted_find(const struct node_table *grants, uint64_t node);

/* The same, if files may be created in it now. */
struct grant *granted_now(struct session *session, const struct request *request, uint64_t node);

/* These three invalidate the directory's attributes. NULL: the table is full, or the directory is granted already. */
struct grant *granted_add(struct session *session, uint64_t node);
void granted_stop(struct session *session, struct grant *grant); /* it is over, until Python ends it */
void granted_end(struct session *session, struct grant *grant);

/* Whether a file here may belong to this user and group. */
bool granted_may_own(const struct session *session, uint32_t uid, uint32_t gid);

/* The name at the start of these bytes, with its length in *length. False: it is not a valid file name. */
bool granted_parse(const char *bytes, size_t size, size_t *length);

/* NULL: the name is not listed. */
struct buffered_name *granted_name(const struct grant *grant, const char *bytes, size_t length);

/* Whether a file here may get this name. */
bool granted_is_free(const struct grant *grant, const char *bytes, size_t length);

/* Lists the name. NULL: there is no memory or the table is full, which stops the grant. */
struct buffered_name *granted_note(struct session *session, struct grant *grant, const char *bytes, size_t length);

/* Python may make this name, so it is not free any more. */
void granted_may_exist(struct session *session, struct grant *grant, const char *bytes, size_t length);

/* Removes the name from the list, and frees it. */
void granted_forget(struct grant *grant, struct buffered_name *name);
