/* The table of requests: for each operation of the kernel, which handler may answer it without Python, and what else
 * is known of it. Nothing else in the extension has a list of operations.
 */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define ANSWERERS_MAX 4

/* Answers the request, of whose body ``size`` bytes are there. False: it has not, and the next one is asked. */
typedef bool (*answerer)(const struct fuse_in_header *header, const void *body, size_t size);

/* Which of the files that were created locally Python needs before it carries out a request (concerned.h). */
enum concern {
    EVERY_FILE,    /* first, so that it holds for operations that are not in the table */
    NO_FILE,
    ITS_FILE,      /* the node of the request; all below include that */
    ITS_NAME,      /* the file that the name leads to */
    ITS_NEW_NAME,  /* the same, and the name may exist afterwards */
    ITS_DIRECTORY, /* all files in the node */
    ITS_RIGHTS,    /* the same, and it may change who makes files there */
    A_LINK,        /* every file, and the name may exist afterwards */
    A_RENAME,      /* the same, of the second name */
};

struct request_kind {
    answerer answerers[ANSWERERS_MAX]; /* asked in this order; then Python is */
    enum concern concerns;
    size_t name_at;     /* bytes of the body before the name */
    bool changes;       /* a mount that is read-only refuses it */
    bool is_waited_for; /* the thread that it names sends it itself, and waits for the answer */
};

/* The row of any operation, also of one that is not known. */
const struct request_kind *request_kind(uint32_t opcode);

/* Answers a request, which begins with its header, if that needs neither Python nor libfuse. False: it has to go there. */
bool answer_here(const void *message, size_t size);
