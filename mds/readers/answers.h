/*
 * The requests of mds/messages/readers.py, answered as by service.py. Whatever is an error there, or involves a damaged
 * row, is declined here: the client then asks elsewhere. No I/O but the faults of the mapped store.
 */
#pragma once

#include "transport/native/frame.h"
#include "tree.h"

/* As METHODS in native.py. */
enum reader_method {
    LOOKUP,
    LIST,
    FETCH
};

struct request {
    enum reader_method method;
    uint64_t index, ino, cookie, count, end_cookie;
    bool with_content, names_only;
    struct span name; /* in the control bytes */
    uint64_t inos[FETCH_BATCH_MAX];
};

struct answer {
    size_t control_bytes, payload_bytes;
    unsigned char head[FRAME_HEADER_BYTES + FRAME_CONTROL_BYTES_MAX]; /* the caller writes the header */
    unsigned char payload[READER_PAYLOAD_BYTES_MAX];
    /* While it is made: */
    struct row entry, inode, content;
    unsigned char kinds[READDIR_NAMES_MAX];
};

/* Both return 0, or a wire code. */
int request_decode(struct request *request, const struct frame *frame, const unsigned char *control);
int answer_make(struct answer *answer, const struct request *request, struct tree tree);
