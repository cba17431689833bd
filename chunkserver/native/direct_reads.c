#include "direct_reads.h"

#include <assert.h>
#include <errno.h>
#include <pthread.h>
#include <sys/syscall.h>
#include <unistd.h>

static pthread_once_t once = PTHREAD_ONCE_INIT;
static pthread_key_t context_key; /* its value is the address of ``own_context``, while the thread has one */
static bool has_key;
static _Thread_local aio_context_t own_context;

/* Waits for reads that are under way. */
static void destroy_context(void *context)
{
    syscall(SYS_io_destroy, *(aio_context_t *)context);
    *(aio_context_t *)context = 0;
}

static void create_key(void)
{
    has_key = !pthread_key_create(&context_key, destroy_context);
}

bool direct_reads_begin(struct direct_reads *reads)
{
    pthread_once(&once, create_key);
    if (has_key && !own_context && !syscall(SYS_io_setup, DIRECT_READS_MAX, &own_context) &&
        pthread_setspecific(context_key, &own_context))
        destroy_context(&own_context);
    reads->context = own_context;
    reads->count = reads->submitted = reads->under_way = 0;
    return own_context;
}

void direct_reads_add(struct direct_reads *reads, void *buffer, size_t size, uint64_t position, bool *is_complete)
{
    assert(reads->count < DIRECT_READS_MAX);
    reads->is_complete[reads->count] = is_complete;
    reads->all[reads->count] = (struct iocb){.aio_data = reads->count,
                                             .aio_lio_opcode = IOCB_CMD_PREAD,
                                             .aio_buf = (uintptr_t)buffer,
                                             .aio_nbytes = size,
                                             .aio_offset = (int64_t)position};
    reads->count++;
}

void direct_reads_submit(struct direct_reads *reads, int fd)
{
    struct iocb *added[DIRECT_READS_MAX];
    long count = 0, begun;

    for (; reads->submitted < reads->count; count++) {
        added[count] = &reads->all[reads->submitted++];
        added[count]->aio_fildes = (uint32_t)fd;
    }
    if (count && (begun = syscall(SYS_io_submit, reads->context, count, added)) > 0)
        reads->under_way += (size_t)begun;
}

void direct_reads_wait(struct direct_reads *reads)
{
    struct io_event events[DIRECT_READS_MAX];

    while (reads->under_way) {
        long count = syscall(SYS_io_getevents, reads->context, reads->under_way, reads->under_way, events, NULL);

        if (count < 0 && errno != EINTR) {
            destroy_context(&own_context);
            return;
        }
        for (long at = 0; at < count; at++, reads->under_way--)
            *reads->is_complete[events[at].data] = events[at].res == (int64_t)reads->all[events[at].data].aio_nbytes;
    }
}
