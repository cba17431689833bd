#include "create/blocks.h"

#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#define MAPPED_BYTES ((size_t)BUFFERED_FILES_MAX * BUFFERED_BYTES_MAX)
#define IDLE_BYTES_MAX (BUFFERED_BYTES_ALL_MAX / 8)

bool blocks_map(struct blocks *blocks, int fd, off_t start)
{
    const off_t end = start + (off_t)MAPPED_BYTES;
    struct stat status = {0};
    void *memory;

    if (fd >= 0 && (fstat(fd, &status) || (status.st_size < end && ftruncate(fd, end))))
        return false;
    memory = mmap(NULL, MAPPED_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_NORESERVE | (fd < 0 ? MAP_ANONYMOUS : 0),
                  fd, start);
    if (memory == MAP_FAILED)
        return false;
    if (blocks->memory)
        munmap(blocks->memory, MAPPED_BYTES);
    *blocks = (struct blocks){.memory = memory};
    for (uint32_t block = BUFFERED_FILES_MAX; block--;) {
        blocks->free[blocks->free_count++] = block;
        blocks_use(blocks, block, status.st_size >= end ? BUFFERED_BYTES_MAX : 0); /* a predecessor may have used it */
    }
    return true;
}

bool blocks_take(struct blocks *blocks, uint32_t *block)
{
    if ((!blocks->memory && !blocks_map(blocks, -1, 0)) || !blocks->free_count)
        return false;
    *block = blocks->free[--blocks->free_count];
    return true;
}

void blocks_use(struct blocks *blocks, uint32_t block, size_t size)
{
    if (size <= blocks->sizes[block])
        return;
    blocks->resident_bytes += size - blocks->sizes[block];
    blocks->sizes[block] = (uint32_t)size;
}

static void free_pages(struct blocks *blocks, uint32_t block)
{
    if (!blocks->sizes[block] || madvise(blocks_at(blocks, block), BUFFERED_BYTES_MAX, MADV_REMOVE))
        return;
    blocks->resident_bytes -= blocks->sizes[block];
    blocks->sizes[block] = 0;
}

void blocks_give(struct blocks *blocks, uint32_t block, size_t kept_bytes)
{
    if (blocks->resident_bytes > kept_bytes && blocks->resident_bytes > IDLE_BYTES_MAX)
        free_pages(blocks, block);
    blocks->free[blocks->free_count++] = block;
}

void blocks_trim(struct blocks *blocks)
{
    for (size_t at = 0; at < blocks->free_count && blocks->resident_bytes > IDLE_BYTES_MAX; at++)
        free_pages(blocks, blocks->free[at]);
}
