/* The memory for the bytes of buffered files (buffered_files.h). Each file has one block, of which only the pages in
 * use take memory. With a journal (journal.h) the blocks outlive the process, so bytes need no second copy. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

#define BUFFERED_FILES_MAX 768
#define BUFFERED_BYTES_MAX (1024 * 1024) /* the limit for one file; Python takes over a longer one */
#define BUFFERED_BYTES_ALL_MAX (36 * 1024 * 1024)

struct blocks {
    char *memory; /* NULL: it is not mapped yet */
    size_t free_count;
    uint32_t free[BUFFERED_FILES_MAX]; /* the last one is used next, because it is the most likely to have pages */
    uint32_t sizes[BUFFERED_FILES_MAX]; /* how much of each block may have pages */
    size_t resident_bytes; /* the sum of these sizes */
};

/* Uses the memfd from that offset on; fd -1: memory of its own. No block may be in use. The bytes that a predecessor
 * has left stay until a block is taken or trimmed. False: errno is set. */
bool blocks_map(struct blocks *blocks, int fd, off_t start);

/* False: none is free. */
bool blocks_take(struct blocks *blocks, uint32_t *block);

/* The first ``size`` bytes of the block are about to be written. */
void blocks_use(struct blocks *blocks, uint32_t block, size_t size);

/* Free blocks keep their pages, up to about ``kept_bytes`` in all: new pages cost more than the copy into them. */
void blocks_give(struct blocks *blocks, uint32_t block, size_t kept_bytes);

/* Frees most pages of the free blocks. */
void blocks_trim(struct blocks *blocks);

static inline char *blocks_at(const struct blocks *blocks, uint32_t block)
{
    return blocks->memory + (size_t)block * BUFFERED_BYTES_MAX;
}
