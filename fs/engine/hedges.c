/*
 * Corrects routes that have turned out badly. Runs that wait for a server move to a copy that would be much earlier.
 * Runs that were requested and are late are *hedged*: requested from another copy as well, and the first reply counts.
 * A late fragment is left to Python, which computes it from the others.
 *
 * Hedges are paid from a budget that fetched bytes fill, so they add little load. There are none if the other copies
 * are slow, too: their links are saturated then, and a hedge would only delay other reads.
 */
#include "engine.h"

#define LATE_US_MIN 50000 /* a busy machine delays a thread for less */
#define LATE_FACTOR 3
#define SATURATED_US 250000 /* for a run, or for a step of readahead if it is longer */
#define MOVED_MAX 64 /* runs that one review examines in each list of a queue */

/* Whether the server has delivered much less since the request than one of this speed would have. Replies that have
 * overtaken the request count only up to a bound, because its disk may be the slow one. */
static bool is_late(const struct batch *batch, double us_per_byte, int64_t delay_us, int64_t now_us)
{
    size_t delivered = smaller(batch->link->server->received_bytes - batch->received_before, 2 * batch->owed_bytes);
    double due_us = (double)(delivered + smaller(batch->bytes, VERIFIED_BYTES)) * us_per_byte + (double)delay_us;

    return (double)(now_us - batch->sent_us) > LATE_US_MIN + LATE_FACTOR * due_us;
}

/* ``us_per_byte``: the speed at which the hedge would come. */
static bool pay(struct engine *engine, size_t bytes, double us_per_byte)
{
    if (engine->hedge_bytes < bytes || (double)smaller(bytes, BATCH_BYTES_MAX) * us_per_byte > SATURATED_US)
        return false;
    engine->hedge_bytes -= bytes;
    engine->counters[COUNTER_READS_HEDGED]++;
    return true;
}

/* The time until the batch's reply has ended, at the present speed of its server. */
static double left_us(const struct engine *engine, const struct batch *batch)
{
    const struct server *server = batch->link->server;
    size_t delivered = smaller(server->received_bytes - batch->received_before, batch->owed_bytes);

    return (double)larger(batch->owed_bytes - delivered, PAGE_BYTES) * pace_us_per_byte(engine, server);
}

/* Requests the run from ``other`` as well. False: that would not help. */
static bool hedge_at(struct engine *engine, const struct batch *batch, struct run *run, const struct target *other,
                     int64_t now_us)
{
    double us_per_byte = pace_us_per_byte(engine, other->server);
    /* What the other one owes would come first. */
    int64_t busy_us = (int64_t)((double)other->server->owed_bytes * us_per_byte);

    /* A slow path adds nothing if the fast one repeats its work. */
    if (other->id == batch->target &&
        left_us(engine, batch) < LATE_FACTOR * ((double)busy_us + (double)batch->bytes * us_per_byte))
        return false;
    if (!is_late(batch, us_per_byte, other->server->pace.delay_us, now_us - busy_us) ||
        !pay(engine, run_weight(run), us_per_byte))
        return false;
    run->target = other->id;
    queue_add_first(&other->server->queue, run);
    server_enlist(engine, other->server);
    return true;
}

/* Another copy comes before another path, because the disk may be what is slow. */
static void hedge_copy(struct engine *engine, const struct batch *batch, struct run *run, int64_t now_us)
{
    const struct target *other = routes_other_copy(engine, run, batch->link->server, batch->target, now_us);

    if ((other && hedge_at(engine, batch, run, other, now_us)) || !run->is_urgent)
        return;
    other = routes_other_copy(engine, run, batch->link->server, 0, now_us);
    if (other && other->id == batch->target)
        hedge_at(engine, batch, run, other, now_us);
}

static void hedge_fragment(struct engine *engine, const struct batch *batch, struct run *run, int64_t now_us)
{
    int64_t instead_us = (int64_t)(engine->typical_us_per_byte * (double)(rebuilt_bytes(&run->at) - run->at.length));

    if (run->is_urgent && is_late(batch, engine->typical_us_per_byte, instead_us, now_us) &&
        pay(engine, rebuilt_bytes(&run->at), engine->typical_us_per_byte)) {
        troubles_note(engine, run, batch->target, true);
        cache_fill(engine, run, NULL, FETCHED);
    }
}

/* ``before_bytes``: what the server has to deliver before this list. Returns the same for the next list. */
static size_t move_waiting(struct engine *engine, struct runs *list, size_t before_bytes, int64_t now_us)
{
    struct run *run = TAILQ_FIRST(list), *next;

    for (size_t seen = 0; run && seen < MOVED_MAX; seen++, run = next) {
        next = TAILQ_NEXT(run, in_list);
        if (run->fetches || !routes_move(engine, run, before_bytes, now_us))
            before_bytes += run_weight(run);
    }
    return before_bytes;
}

bool hedges_review(struct engine *engine)
{
    int64_t now_us = now_in_us();
    struct batch *batch;
    bool was_busy = engine->review == REVIEW_WANTED || !TAILQ_EMPTY(&engine->batches);

    pace_survey(engine, now_us);
    for (size_t i = 0; i < engine->map.servers_count; i++) {
        struct server *server = engine->map.servers[i];
        size_t before_bytes = move_waiting(engine, &server->queue.urgent, server->owed_bytes, now_us);

        move_waiting(engine, &server->queue.ahead, before_bytes, now_us);
        if (server->waiting_since_us)
            server_enlist(engine, server); /* a further link may be due */
    }
    TAILQ_FOREACH (batch, &engine->batches, in_engine) {
        for (size_t i = 0; now_us - batch->sent_us > LATE_US_MIN && i < batch->count; i++) {
            struct run *run = batch->items[i].run;

            if (run->state == PENDING && !run->queue && run->fetches == 1)
                (run->at.fragment ? hedge_fragment : hedge_copy)(engine, batch, run, now_us);
        }
    }
    engine->review = was_busy ? REVIEWING : NO_REVIEWS;
    return was_busy;
}
