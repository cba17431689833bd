/*
 * Answers OPEN, READ, FLUSH and RELEASE from the records.
 *
 * Python offers PART_OPENS when it has everything that an open needs, and has no handle on the inode itself. While a
 * record has that part, only the record knows how often the file is open. Its invalidation gives the count to Python.
 */
#pragma once

#include <Python.h>

#include <stdatomic.h>

#include "cache/kept_opens.h"
#include "core/request.h"

#define JUST_OPENED_MAX 65536 /* files recorded between two calls of just_opened(); further ones are dropped */

/* What is not atomic is under the records' lock. */
struct opens {
    atomic_ullong opened; /* opens so far; the next handle is derived from it */
    atomic_ullong held; /* Invariant: the sum of the records' opens, unless opens are refused */
    atomic_bool are_refused;
    bool maps_ids; /* the leader does not accept the kernel's permission checks */
    int64_t root_uid; /* then the owner of root's files; negative: unknown */
    Py_buffer kept; /* kept_opens.h; buf NULL: handles are not recorded */
    struct opened_list {
        size_t count;
        uint64_t nodes[JUST_OPENED_MAX];
    } lists[2]; /* handlers fill one while Python reads the other */
    unsigned filling;
};

handler answer_open, answer_read;
handler answer_close; /* FLUSH and RELEASE */

/*
 * For mounts with `ro,nolock` (docs/internals/leases.md, "Mounts without open requests"): OPEN and FLUSH are answered
 * with ENOSYS, so the kernel does not send them again. Its READ requests then have no handle; name_by_inode() writes
 * one into the request's ``body``, made of the inode's number. Neither needs the lock.
 */
handler refuse_without_opens;
void name_by_inode(const struct opens *opens, const struct request *request, void *body);

/* Call when the receivers have ended. */
void opens_end(struct opens *opens);

extern PyMethodDef opens_methods[];
