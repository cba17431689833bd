/* The table of requests: for each FUSE operation, the handlers that may answer it without Python, and its other
 * properties. Nothing else in the extension has a list of operations. */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define ANSWERERS_MAX 4

/* Answers the request, whose body has ``size`` bytes. False: it declines, and the next handler is tried. */
typedef bool (*answerer)(const struct fuse_in_header *header, const void *body, size_t size);

/* Which locally created files Python must take over before it handles a request (concerned.h). */
enum concern {
    EVERY_FILE, /* first, so that it applies to operations that are not in the table */
    NO_FILE,
    ITS_FILE, /* the node of the request; all below include that */
    ITS_NAME, /* the file that the name leads to */
    ITS_NEW_NAME, /* the same, and the name may exist afterwards */
    ITS_DIRECTORY, /* all files in the node */
    ITS_RIGHTS, /* the same, and it may change who may create files there */
    A_LINK, /* every file, and the name may exist afterwards */
    A_RENAME, /* the same, of the second name */
};

struct request_kind {
    answerer concurrent[ANSWERERS_MAX]; /* tried first, in this order, by any thread and also while Python runs */
    answerer for_new_files; /* tried next, by Python's thread, between two steps of Python */
    enum concern concerns;
    size_t name_at; /* bytes of the body before the name */
    bool changes; /* a read-only mount refuses it */
    bool is_waited_for; /* the thread in its header sends it, and waits for the reply */
};

/* The row of an operation; unknown ones have a default row. */
const struct request_kind *request_kind(uint32_t opcode);

/* Each answers a request, which begins with its header, with those handlers; or returns false. They need tables_lock().
 */
bool answer_concurrently(const void *message, size_t size);
bool answer_for_new_files(const void *message, size_t size, bool only_forgets);
