/*
 * Threads that wait for disks and chunkservers, so that the thread that serves the kernel need not. Each READ that they take
 * is answered exactly once: by one of them, with verified bytes; by Python, to which it is returned if that fails or takes too
 * long; or with EIO when the session ends.
 *
 * The threads touch nothing but their job, and never the interpreter. All functions here are for the thread that serves.
 */
#pragma once

#include <linux/fuse.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "read/pieces.h"
#include "core/reply.h"

#define READ_BYTES_MAX (1u << 20)
#define PARTS_MAX REPLY_PARTS_MAX

struct read_request {
    struct fuse_in_header header;
    struct fuse_read_in body;
};

/* A READ, and the pieces that have its bytes, in order. */
struct read_job {
    struct read_request request;
    size_t count;
    struct read_part {
        struct piece *piece;
        struct source source;
        uint64_t offset;
        size_t length;
    } parts[PARTS_MAX];
};

/* Uses at most this many threads. ``wake`` is an eventfd, which is signalled when a READ is returned to Python. */
void readers_begin(unsigned threads_max, int wake);
/* Answers what is unanswered with EIO. Afterwards no thread writes to the kernel or to ``wake``. Waits for no disk. */
void readers_end(void);

/* Takes references to the job's pieces and sources. False: the queue is full, or a disk hangs. */
bool readers_take(const struct read_job *job);

/* Takes a READ that was returned. False: there is none. */
bool readers_returned(struct read_request *request);
/* Returns the READs that have waited this long to Python. */
void readers_give_up(double waited_s);

/* Whether a READ of this inode was taken, and is neither answered nor taken back. */
bool readers_have(uint64_t node);

struct read_counts {
    uint64_t answered, answered_bytes, returned;
};
struct read_counts readers_counts(void);
