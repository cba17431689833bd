/* Decodes the requests of mds/messages/readers.py. */
#pragma once

#include "transport/native/frame.h"
#include "tree.h"

/* As METHODS in native.py. */
enum reader_method {
    LOOKUP,
    LIST,
    FETCH,
    LOOKUP_MANY
};

struct request {
    enum reader_method method;
    uint64_t index, ino, cookie, count, end_cookie;
    bool with_content, names_only;
    struct span names[FETCH_BATCH_MAX]; /* in the control bytes */
    uint64_t inos[FETCH_BATCH_MAX]; /* files, or the directories of the names */
};

/* Returns 0, or a wire code. */
int request_decode(struct request *request, const struct frame *frame, const unsigned char *control);
