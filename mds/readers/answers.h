/*
 * The requests of mds/messages/readers.py, answered as by service.py. Whatever is an error there, or involves a damaged
 * row, is declined here: the client then asks elsewhere. No I/O but the faults of the mapped store.
 */
#pragma once

#include "requests.h"

struct answer {
    size_t control_bytes, payload_bytes;
    unsigned char head[FRAME_HEADER_BYTES + FRAME_CONTROL_BYTES_MAX]; /* the caller writes the header */
    unsigned char payload[READER_PAYLOAD_BYTES_MAX];
    /* While it is made: */
    struct row entry, inode, content;
    unsigned char kinds[READDIR_NAMES_MAX];
};

/* Returns 0, or a wire code. */
int answer_make(struct answer *answer, const struct request *request, struct tree tree);
