/*
 * Pieces of files, and how they are read from a segment on this machine or from a chunkserver: in whole blocks, each verified
 * against the hash that the metadata has of its chunk. Any thread may call these functions.
 */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "remote/frames.h"
#include "read/hashes.h"
#include "remote/line.h"

#define PAGE_BYTES 4096

/* The fields of `Piece` in fs/native/read_interface.py. There is no padding, so two can be compared as bytes. */
struct place {
    uint64_t offset, length; /* in the file */
    uint64_t chunk_offset, chunk_bytes;
    unsigned char chunk_hash[CHUNK_HASH_BYTES];
    uint64_t segment;                    /* its key among those that were lent */
    uint64_t position;                   /* of the chunk's record in the segment */
    uint64_t hashes_offset, data_offset; /* in the record */
    uint64_t line;                       /* its key; 0: the piece lies in a segment. Else only ``copy`` says where */
    struct copy copy;
};

struct piece {
    struct place at;
    atomic_uint users;
    atomic_bool is_bad;     /* a read of it has failed */
    atomic_int hashes_are;  /* see pieces.c */
    unsigned char hashes[]; /* of all blocks of the chunk, if it lies in a segment */
};

struct segment {
    int fd;
    atomic_uint users;
};

/* Where a piece is read from: one of the two. */
struct source {
    struct segment *segment;
    struct line *line;
};

/* With one user. NULL: there is no memory, or no record can lie there. */
struct piece *piece_new(const struct place *at);
void piece_release(struct piece *piece);

/* With one user, and a descriptor of its own, which the last user closes. NULL: there is none to spare. */
struct segment *segment_new(int fd);
void segment_release(struct segment *segment);

void source_use(struct source source);
void source_release(struct source source);

/* How much of a buffer piece_read() fills for so many bytes, at most. */
size_t piece_room(size_t length);

/* Returns where in ``buffer``, which begins a page, these bytes of the file are, verified. They must lie in the piece.
 * NULL: they cannot be read, or are others. Waits for the disk or the server. */
const char *piece_read(struct piece *piece, struct source source, uint64_t offset, size_t length, char *buffer);
