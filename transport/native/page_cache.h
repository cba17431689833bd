/* Asks Linux what its page cache has. */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <unistd.h>

#define CACHESTAT 451 /* cachestat(2), of Linux 6.5 */

/* Whether it has all these bytes of the file. False if the kernel cannot tell. Never waits for a disk. */
static inline bool page_cache_has(int fd, uint64_t offset, uint64_t bytes)
{
    uint64_t range[] = {offset, bytes}, pages[5];

    /* It counts the kernel's pages, which may have 64 KiB. */
    return !syscall(CACHESTAT, fd, range, pages, 0) && pages[0] * (uint64_t)getpagesize() >= bytes;
}
