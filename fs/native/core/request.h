/*
 * One request of the kernel, and what a handler has decided about it. A handler only fills this in. The system calls
 * follow when the lock is released (requests.c).
 */
#pragma once

#include <fcntl.h>
#include <linux/fuse.h>
#include <stdbool.h>
#include <string.h>

#include "fs/engine/contents.h"

struct session;

/* Which locally created files Python must adopt before it handles a request (concerned.h). */
enum concern {
    EVERY_FILE, /* first, so that it applies to operations that are not in the table */
    NO_FILE,
    ITS_FILE, /* the node of the request; all below include that */
    ITS_NAME, /* the file that the name leads to */
    ITS_NEW_NAME, /* the same, and the name may exist afterwards */
    ITS_ATTRIBUTES, /* all files in the node, unless Python can add them to its attributes (buffered_in()) */
    ITS_DIRECTORY, /* all files in the node */
    ITS_RIGHTS, /* the same, and it may change who may create files there */
    A_LINK, /* as ITS_NEW_NAME, and the file that is linked */
    A_RENAME, /* the files of both names, and the second may exist afterwards */
};

/* What becomes of gathered writes before Python handles a request (gathering.h). */
enum gathered_writes {
    ENDS_WRITES, /* Python takes them, and the permits end. So it is with every request on a file that has a permit */
    SEES_WRITES, /* the request may show the size and times of other files: Python takes them, and the permits stay */
    SEES_OWN_WRITES, /* the request concerns only its node */
};

struct request {
    struct fuse_in_header header;
    const char *body;
    size_t size; /* the size of the body */
    const struct request_kind *kind;
    double now_s, left_s; /* the time, and what is left of the leases; 0 or less: they have expired */

    struct reply {
        bool is_due;
        int error;
        const void *bytes;
        size_t size;
        struct blob *blob; /* a reference that keeps ``bytes`` alive, unless they are below */
        uint64_t entry_node; /* the kernel may build this inode from it (askers.h) */
        uint64_t named_in; /* the kernel may cache the name, of this directory, until it expires (expiring.h) */
        union {
            struct {
                struct fuse_entry_out entry;
                struct fuse_open_out open; /* CREATE has both */
            };
            struct fuse_attr_out attr;
            struct fuse_write_out write;
            struct fuse_getxattr_out xattr;
        };
    } reply;

    struct engine_api *engine; /* gets the ranges; NULL: there is none */
    struct ranges wanted, ahead; /* the engine answers with the former, and prefetches the latter */
    int wake; /* an eventfd to signal; -1: none */

    struct gathered {
        char *to; /* gets the bytes of a WRITE; NULL: the rest is unused */
        char *recorder;
        struct recorder_slot *slot; /* NULL: the write is not recorded */
        unsigned turn;
        int wake;
    } gathered;
};

/* False: it declines. */
typedef bool handler(struct session *session, struct request *request);

/* A row of the table of requests. Its handlers are tried in this order. */
struct request_kind {
    handler *cached; /* any thread, under the records' lock */
    handler *unlocked; /* any thread */
    handler *for_new_files; /* Python's thread, between two steps of Python */
    handler *deferred; /* the same; it puts the request aside, which is then served again without this handler */
    enum concern concerns;
    enum gathered_writes writes;
    size_t name_at; /* bytes of the body before the name */
    bool changes; /* it counts as a change in the load of a job */
    bool is_waited_for; /* the thread in its header sends it, and waits for the reply */
};

/* Copies the first bytes of the body. False: it is too short. */
static inline bool request_argument(const struct request *request, void *argument, size_t size)
{
    if (request->size < size)
        return false;
    memcpy(argument, request->body, size);
    return true;
}

/* Whether a WRITE only has to be copied to its offset: it is not of a mapped page, does not append, and need not be
 * durable. Its flags are those of this call, which may differ from those of the open. O_SYNC includes O_DSYNC. */
static inline bool write_is_plain(const struct fuse_write_in *asked)
{
    return !(asked->write_flags & FUSE_WRITE_CACHE) && !(asked->flags & (O_APPEND | O_DSYNC));
}

/* Whether a READ bypasses the page cache. Its target may be a mapping of this mount, whose pages the thread that
 * replies may have to lock (fuse_aio_complete_req() in Linux's fs/fuse/file.c). A drop holds them until their WRITE is
 * answered. */
static inline bool reads_directly(const struct fuse_read_in *asked)
{
    return asked->read_flags & FUSE_READ_LOCKOWNER;
}

/* Whether it is a WRITE of mapped pages. */
static inline bool request_writes_back(const struct request *request)
{
    struct fuse_write_in asked;

    return request->header.opcode == FUSE_WRITE && request_argument(request, &asked, sizeof asked) &&
           asked.write_flags & FUSE_WRITE_CACHE;
}

/* Both return true, as a handler does that has answered. */
static inline bool reply_with(struct request *request, const void *bytes, size_t size)
{
    request->reply.is_due = true;
    request->reply.bytes = bytes;
    request->reply.size = size;
    return true;
}

static inline bool reply_error(struct request *request, int error)
{
    request->reply.error = error;
    return reply_with(request, NULL, 0);
}
