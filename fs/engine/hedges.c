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

static void hedge_copy(struct engine *engine, const struct batch *batch, struct run *run, int64_t now_us)
{
    struct target *other = routes_other_copy(engine, run, batch->link->server, now_us);
    double us_per_byte = other ? pace_us_per_byte(engine, other->server) : 0;
    /* What the other one owes would come first. */
    int64_t busy_us = other ? (int64_t)((double)other->server->owed_bytes * us_per_byte) : 0;

    if (other && is_late(batch, us_per_byte, other->server->pace.delay_us, now_us - busy_us) &&
        pay(engine, run_weight(run), us_per_byte)) {
        run->target = other->id;
        queue_add_first(&other->server->queue, run);
        server_enlist(engine, other->server);
    }
}

/* Computing it takes whole fragments, however little of this one is wanted. */
static void hedge_fragment(struct engine *engine, const struct batch *batch, struct run *run, int64_t now_us)
{
    int64_t instead_us = (int64_t)(engine->typical_us_per_byte * (run->at.chunk_bytes - run->at.length));

    if (run->is_urgent && is_late(batch, engine->typical_us_per_byte, instead_us, now_us) &&
        pay(engine, run->at.chunk_bytes, engine->typical_us_per_byte)) {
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
