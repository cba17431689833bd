/*
 * Decides which reads of one disk bypass the page cache. No I/O, no clock and no lock: a lost update only costs time.
 *
 * Filling the page cache costs more than reading from flash, and a large data set never hits it. So a *quick* disk is
 * read directly, except for ranges that are asked for again within seconds. On a slow one the page cache is worth its
 * price, and only the first read of a range of a large chunk is direct.
 *
 * Whether a disk is quick is measured. Virtual disks often claim to rotate, and flash that is saturated is slow.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#define RECENT_READS 131072 /* of 1 MiB each, about what a target's share of a page cache may hold */

/* All zero at first. */
struct caching {
    _Atomic uint32_t recent_reads[RECENT_READS]; /* each has a part of a range's hash, and the second of its read */
    _Atomic unsigned slowness; /* rises with each slow read, and falls with each quick one */
    _Atomic unsigned unmeasured; /* counts the reads of small chunks while the disk is slow */
};

/* Records a read of bytes that the page cache lacks, and says whether it should be direct. ``hash``: of its range. */
bool caching_bypasses(struct caching *caching, uint64_t hash, bool is_large_chunk, int64_t now_s);
/* Records how long the disk took for direct reads that began together. */
void caching_note(struct caching *caching, uint64_t bytes, int64_t took_ns);
