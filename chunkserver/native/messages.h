/*
 * The requests GET and GET_MANY, and their answers (chunkserver/client/messages.py). No I/O.
 */
#pragma once

#include <sys/uio.h>

#include "records.h"
#include "transport/native/frame.h"
#include "transport/native/constants.h"

struct request {
    struct frame frame;
    uint64_t target;
    size_t count;
    struct blocks reads[GET_MANY_CHUNKS_MAX];
    const unsigned char *permits[GET_MANY_CHUNKS_MAX]; /* in ``control``; NULL: it is missing, or of another size */
    const unsigned char *known_hash; /* of a GET, likewise */
    const unsigned char *control;
};

struct answer {
    struct frame frame;
    size_t count;
    struct iovec parts[1 + GET_MANY_CHUNKS_MAX];
    unsigned char head[16384]; /* one record of TLS: header, control bytes, and the payload if that fits */
};

/* Fills the other fields from ``frame`` and ``control``. DECLINED: it is another method. */
enum code request_decode(struct request *request);

/* For a request that was carried out. */
void answer_reply(struct answer *answer, const struct request *request);
