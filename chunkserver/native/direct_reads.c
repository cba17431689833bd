#include "direct_reads.h"

#include <assert.h>
#include <errno.h>
#include <pthread.h>
#include <sys/syscall.h>
#include <unistd.h>

static_assert(sizeof(aio_context_t) == sizeof(void *), "a context is kept as a pointer");

static pthread_once_t once = PTHREAD_ONCE_INIT;
static pthread_key_t context_key; /* its value is the thread's context, which is never 0 */
static bool has_key;

/* Waits for reads that are under way. */
static void destroy_context(void *context)
{
    syscall(SYS_io_destroy, (aio_context_t)context);
}

static void create_key(void)
{
    has_key = !pthread_key_create(&context_key, destroy_context);
}

/* Returns this thread's context, or NULL if it can have none. */
static void *own_context(void)
{
    void *context;

    pthread_once(&once, create_key);
    if (!has_key)
        return NULL;
    if ((context = pthread_getspecific(context_key)) || syscall(SYS_io_setup, DIRECT_READS_MAX, &context))
        return context;
    if (!pthread_setspecific(context_key, context))
        return context;
    destroy_context(context);
    return NULL;
}

bool direct_reads_begin(struct direct_reads *reads)
{
    reads->context = (aio_context_t)own_context();
    reads->count = reads->submitted = reads->under_way = 0;
    return reads->context;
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
            destroy_context(pthread_getspecific(context_key));
            pthread_setspecific(context_key, NULL);
            return;
        }
        for (long at = 0; at < count; at++, reads->under_way--)
            *reads->is_complete[events[at].data] = events[at].res == (int64_t)reads->all[events[at].data].aio_nbytes;
    }
}
