#include "gets.h"

#include <stdlib.h>

#include "messages.h"
#include "permits.h"

struct disks {
    struct mutex mutex;
    size_t disk_count;
    struct disk *disks[DISKS_MAX];
};

struct worker {
    struct record_buffers buffers;
    struct answer answer;
    struct request request;
};

static bool is_allowed(struct connection *connection, const struct request *request)
{
    bool allowed = true;

    mutex_lock(&connection->mutex);
    for (size_t at = 0; !connection->is_unlimited && allowed && at < request->count; at++)
        allowed = permits_allow(connection->access, request->permits[at], request->reads[at].range.chunk);
    mutex_unlock(&connection->mutex);
    return allowed;
}

static struct disk *take_disk(struct disks *served, uint64_t target)
{
    struct disk *disk = NULL;

    mutex_lock(&served->mutex);
    for (size_t at = 0; target && !disk && at < served->disk_count; at++)
        if (served->disks[at]->target == target)
            disk = disk_retain(served->disks[at]);
    mutex_unlock(&served->mutex);
    return disk;
}

static enum code carry_out(struct disks *served, struct worker *worker, struct connection *connection)
{
    struct request *request = &worker->request;
    struct disk *disk;
    enum code code;

    if (!request->frame.deadline_ms)
        return DEADLINE_EXCEEDED;
    if (!is_allowed(connection, request) || !(disk = take_disk(served, request->target)))
        return DECLINED;
    if (request->frame.method == METHOD_GET)
        code = records_get(disk, request->reads, &worker->buffers) ? request->reads->code : DECLINED;
    else
        code = records_get_many(disk, request->reads, request->count, &worker->buffers) ? OK : DECLINED;
    disk_release(disk);
    return code;
}

static int answer(void *context, void *memory, struct exchange *exchange)
{
    struct worker *worker = memory;
    struct request *request = &worker->request;
    enum code code;

    request->frame = exchange->frame;
    request->control = exchange->control;
    if ((code = request_decode(request)))
        return (int)code;
    exchange->method = request->frame.method == METHOD_GET_MANY;
    if ((code = carry_out(context, worker, exchange->connection)))
        return (int)code;
    answer_reply(&worker->answer, request);
    exchange->parts = worker->answer.parts;
    exchange->count = worker->answer.count;
    exchange->payload_bytes = worker->answer.frame.payload_bytes;
    return OK;
}

struct disks *disks_new(void)
{
    struct disks *served = calloc(1, sizeof *served);

    if (served)
        mutex_init(&served->mutex);
    return served;
}

void disks_set(struct disks *served, struct disk *const *disks, size_t count)
{
    struct disk *old[DISKS_MAX];
    size_t old_count = served->disk_count; /* only this thread changes them */

    for (size_t at = 0; at < old_count; at++)
        old[at] = served->disks[at];
    mutex_lock(&served->mutex);
    for (size_t at = 0; at < count; at++)
        served->disks[at] = disk_retain(disks[at]);
    served->disk_count = count;
    mutex_unlock(&served->mutex);
    for (size_t at = 0; at < old_count; at++)
        disk_release(old[at]);
}

static void free_disks(void *context)
{
    struct disks *served = context;

    disks_set(served, NULL, 0);
    mutex_destroy(&served->mutex);
    free(served);
}

const struct read_service get_service = {"shoal-get", sizeof(struct worker), answer, free_disks};
