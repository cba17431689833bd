/*
 * Direct reads that a disk works on at once, by Linux's asynchronous I/O. Containers often forbid io_uring, but allow
 * this. A thread has one context, from its first use until it ends.
 */
#pragma once

#include <linux/aio_abi.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define DIRECT_READS_MAX 64

struct direct_reads {
    aio_context_t context;
    size_t count, submitted, under_way;
    struct iocb all[DIRECT_READS_MAX];
    bool *is_complete[DIRECT_READS_MAX];
};

/* False: the system gives this thread no context. */
bool direct_reads_begin(struct direct_reads *reads);
/* There must be room. Sets ``is_complete`` later, if all bytes were read. */
void direct_reads_add(struct direct_reads *reads, void *buffer, size_t size, uint64_t position, bool *is_complete);
/* Starts those that were added since the last call. ``fd`` has O_DIRECT, and may be closed afterwards. */
void direct_reads_submit(struct direct_reads *reads, int fd);
/* Returns when the disk has finished with all buffers. */
void direct_reads_wait(struct direct_reads *reads);
