/*
 * The readahead policy of mounts, the Python client and the S3 gateway: which bytes of a file will be read next. It has
 * no lock, clock or I/O. Each user keeps its own streams.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#define STREAM_BUCKETS 64
#define STREAMS 8 /* streams of the files in one bucket */

/* Reads of one file that continue each other. */
struct stream_of_reads {
    uint64_t node, first, next;
    uint64_t asked; /* the end of its readahead so far */
    uint64_t expected; /* where it will probably end */
    uint64_t marked, marked_total; /* ``next`` and ``read_bytes`` when ``share`` was computed */
    double share; /* this stream's share of the recent bytes of all streams */
};

/* Reads of one file that move through it together, in any order. */
struct sweep {
    uint64_t node, first, front;
    uint64_t bytes; /* bytes that were read */
    uint64_t asked;
    uint64_t marked, marked_total; /* ``bytes`` and ``read_bytes`` when ``share`` was computed */
    double share;
};

struct streams {
    uint64_t read_bytes;
    unsigned trust; /* that a file which is begun will be read to its end */
    uint64_t earned_bytes; /* the window of the last files that were */
    struct stream_of_reads buckets[STREAM_BUCKETS][STREAMS]; /* the most recent first */
    struct sweep sweeps[STREAM_BUCKETS][STREAMS]; /* likewise */
};

/* A read of the bytes [offset, end). */
struct reading {
    uint64_t node, offset, end;
    uint64_t limit; /* nothing is wanted from here on */
    uint64_t cache_bytes;
    uint64_t shared_bytes; /* the readahead of all streams together that keeps the servers busy */
    uint64_t cold_bytes; /* the largest window, if the bytes are in an object store; else 0 */
    bool is_certain; /* the program has asked for all up to ``limit`` */
    uint64_t wide_bytes; /* what ``shared_bytes`` has to be for the large chunks that follow; 0 if they are small */
};

struct advice {
    uint64_t *asked; /* fetch from here, and advance it by what was requested; valid until the next call */
    uint64_t until;
    uint64_t step; /* requests should end at multiples of this */
};

/* Records the read. */
struct advice readahead_advise(struct streams *streams, const struct reading *read);
