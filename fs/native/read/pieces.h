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
    uint64_t segment;                    /* its key, as given to add_segment() */
    uint64_t position;                   /* of the chunk's record in the segment */
    uint64_t hashes_offset, data_offset; /* in the record */
    uint64_t line;                       /* its key; 0: the piece is in a segment. Otherwise only ``copy`` locates it */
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

/* Returns it with one reference. NULL: there is no memory, or the position is impossible for a record. */
struct piece *piece_new(const struct place *at);
void piece_release(struct piece *piece);

/* Returns it with one reference and a descriptor of its own, which the last release closes. NULL: no descriptor is
 * free. */
struct segment *segment_new(int fd);
void segment_release(struct segment *segment);

void source_use(struct source source);
void source_release(struct source source);

/* The most bytes of a buffer that piece_read() fills for a read of this size. */
size_t piece_room(size_t length);

/* Reads and verifies a range of the file, which must lie in the piece, and returns its position in the page-aligned
 * ``buffer``. NULL: the read or the verification failed. Waits for the disk or the server. */
const char *piece_read(struct piece *piece, struct source source, uint64_t offset, size_t length, char *buffer);
