/* Directories in which files are created without a request to Python (creates.h), each with every name that exists in
 * it or may exist. Their attributes are in their records, as PART_GRANTED. Only for Python's thread. */
#pragma once

#include "core/hash_table.h"
#include "core/node_table.h"
#include "create/buffered_files.h"

struct request;
struct session;

struct buffered_name {
    struct hash_link link;
    struct buffered_file *file; /* the file of this name; NULL: it is not here, ask Python */
    size_t length;
    char bytes[];
};

struct grant {
    uint64_t node;
    int64_t gid; /* the group of new files; negative: that of their creator */
    int32_t permitted; /* the permission bits that its default access control list allows; negative: it has none */
    uint64_t kind; /* a new file inherits the same from all directories of one kind; 0: it is like no other */
    bool is_mapped; /* files are created for one caller only, and get another owner */
    int64_t caller_uid; /* negative: none */
    uint32_t caller_gid, owner_uid, owner_gid;
    char *acl; /* its own list; owned */
    size_t acl_size;
    uint32_t small_files; /* how many files were closed here since Python last took over an open one */
    bool over; /* no more creates or negative lookups are answered */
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

/* The name at the start of these bytes, with its length in *length. False: it is not a valid file name. */
bool granted_parse(const char *bytes, size_t size, size_t *length);

/* NULL: there is no such name in the directory. */
struct buffered_name *granted_name(const struct grant *grant, const char *bytes, size_t length);

/* Records that the name exists or may exist. NULL: there is no memory or the table is full, which stops the grant. */
struct buffered_name *granted_note(struct session *session, struct grant *grant, const char *bytes, size_t length);

/* The name of a file here does not exist any more. This frees it. */
void granted_forget(struct grant *grant, struct buffered_name *name);
