/*
 * Measures how fast each chunkserver answers this client, and derives the windows from that: how much may be requested
 * from one server, and how far programs are read ahead of.
 *
 * A server's speed is the bytes that it has delivered, over the time in which it owed any. So it falls while a server
 * is silent, before any request has ended.
 */
#include "engine.h"

#include <stdlib.h>

#define MEMORY_US 500000 /* the span of the time in which a server owed bytes; what was before fades */
#define STALE_US 5000000 /* a server that was not asked for so long counts as typical, and so is tried again */
/* Bytes assumed at the typical speed, so that the first few replies do not decide alone. */
#define PRIOR_BYTES (256u << 10)
#define BULK_BYTES (512u << 10) /* with less to send, a server shows its delay and not its link */
#define QUEUED_US 50000 /* what a server is asked for beyond its delay */
#define SERVER_WINDOW_BYTES_MIN (3u << 20) /* two steps of readahead: one is sent while the next is read from disk */
#define WIRE_US_PER_BYTE 0.01 /* 100 MB/s: a core decrypts several times as much */
#define FAR_US 50000 /* if all servers have this delay, they are at another site */
/* Runs that share a long link end together, and it would then idle for a round trip. So further ones are under way. */
#define FAR_BYTES (2.0 * RUN_BYTES_MAX)
#define SAMPLED_MAX 64 /* servers whose median is the typical speed */
#define SLOW_DISK_FACTOR 3
#define SLOW_DISK_US 2000

static void add_recent(double *sum_us, double *sum_bytes, int64_t us, uint64_t bytes)
{
    *sum_us += (double)us;
    *sum_bytes += (double)bytes;
    if (*sum_us > MEMORY_US) {
        *sum_bytes *= MEMORY_US / *sum_us;
        *sum_us = MEMORY_US;
    }
}

void pace_update(struct server *server, int64_t now_us)
{
    struct pace *pace = &server->pace;
    uint64_t received_bytes = server->received_bytes;

    if (!server->owed_bytes) {
        if (now_us - pace->at_us > STALE_US)
            pace->busy_us = pace->bytes = 0;
        return;
    }
    add_recent(&pace->busy_us, &pace->bytes, now_us - pace->at_us, received_bytes - pace->counted_bytes);
    if (server->owed_bytes >= BULK_BYTES)
        add_recent(&pace->bulk_us, &pace->bulk_bytes, now_us - pace->at_us, received_bytes - pace->counted_bytes);
    pace->total_us += now_us - pace->at_us;
    pace->untaken_us += now_us - pace->at_us;
    pace->at_us = now_us;
    pace->counted_bytes = received_bytes;
}

void pace_begin(struct server *server, size_t bytes, int64_t now_us)
{
    pace_update(server, now_us);
    server->pace.at_us = now_us;
    server->owed_bytes += bytes;
}

void pace_end(struct server *server, size_t bytes, int64_t now_us)
{
    assert(server->owed_bytes >= bytes);
    pace_update(server, now_us);
    server->owed_bytes -= bytes;
}

static int64_t smoothed(int64_t mean, int64_t sample)
{
    return mean ? mean + (sample - mean) / 4 : sample;
}

void pace_note_wait(struct target *target, size_t bytes, int64_t wait_us, bool was_idle, int64_t now_us)
{
    struct pace *pace = &target->server->pace;

    target->untaken.replies++;
    target->untaken.bytes += bytes;
    target->untaken.wait_us += wait_us;
    target->wait_us = smoothed(now_us - target->waited_at_us > STALE_US ? 0 : target->wait_us, wait_us);
    target->waited_at_us = now_us;
    if (!pace->quickest_target || pace->quickest_target == target->id || target->wait_us < pace->quickest_wait_us) {
        pace->quickest_target = target->id;
        pace->quickest_wait_us = target->wait_us;
    }
    pace->wait_us = smoothed(pace->wait_us, wait_us);
    if (was_idle)
        pace->delay_us = smoothed(pace->delay_us, wait_us);
}

double pace_us_per_byte(const struct engine *engine, const struct server *server)
{
    assert_held(&engine->lock);
    return (server->pace.busy_us + PRIOR_BYTES * engine->typical_us_per_byte) / (server->pace.bytes + PRIOR_BYTES);
}

/* What the link would carry in twice the server's delay: the client takes about as long again. */
size_t pace_request_bytes(const struct server *server)
{
    const struct pace *pace = &server->pace;

    if (!pace->bulk_bytes || !pace->delay_us)
        return REQUEST_BYTES_MAX;
    return smaller((size_t)(2 * (double)pace->delay_us * pace->bulk_bytes / (pace->bulk_us + 1)), REQUEST_BYTES_MAX);
}

int64_t pace_disk_lag_us(const struct target *target, int64_t now_us)
{
    int64_t quickest_us = target->server->pace.quickest_wait_us;
    bool lags = target->wait_us > SLOW_DISK_FACTOR * quickest_us + SLOW_DISK_US;

    return lags && now_us - target->waited_at_us <= STALE_US ? target->wait_us - quickest_us : 0;
}

size_t pace_window_bytes(const struct engine *engine, const struct server *server)
{
    double bytes = (double)(QUEUED_US + 2 * server->pace.delay_us) / pace_us_per_byte(engine, server);

    if (engine->is_far)
        bytes += FAR_BYTES;
    if (bytes > (double)engine->api.cache_bytes)
        bytes = (double)engine->api.cache_bytes;
    return larger((size_t)bytes, SERVER_WINDOW_BYTES_MIN);
}

bool pace_is_of_wire(const struct engine *engine, const struct server *server)
{
    double us_per_byte = pace_us_per_byte(engine, server);

    return us_per_byte >= WIRE_US_PER_BYTE && (double)server->pace.wait_us < us_per_byte * RUN_BYTES_MAX / 8;
}

static int compare_paces(const void *first, const void *second)
{
    double one = *(const double *)first, other = *(const double *)second;

    return (one > other) - (one < other);
}

/* A chunk is on few servers, so it takes two chunks for each server to keep all busy, however slow they are. To that
 * comes what they could send during their delay. */
void pace_survey(struct engine *engine, int64_t now_us)
{
    double paces[SAMPLED_MAX], bytes = 2.0 * RUN_BYTES_MAX * (double)engine->map.servers_count;
    size_t measured = 0, near = 0, bytes_max = engine->api.cache_bytes / 2;

    assert_held(&engine->lock);
    for (size_t i = 0; i < engine->map.servers_count; i++) {
        struct server *server = engine->map.servers[i];

        pace_update(server, now_us);
        if (server->pace.bytes < PRIOR_BYTES || server->pace.busy_us <= 0)
            continue;
        if (measured < SAMPLED_MAX)
            paces[measured++] = server->pace.busy_us / server->pace.bytes;
        bytes += 2 * (double)server->pace.delay_us * server->pace.bytes / server->pace.busy_us;
        near += server->pace.delay_us < FAR_US;
    }
    engine->is_far = measured && !near;
    if (engine->is_far)
        bytes += 2 * FAR_BYTES;
    qsort(paces, measured, sizeof *paces, compare_paces);
    if (measured)
        engine->typical_us_per_byte = paces[(measured - 1) / 2];
    engine->api.servers = engine->map.servers_count;
    engine->api.ahead_bytes = bytes < (double)bytes_max ? (size_t)bytes : bytes_max;
}
