#include "core/bucket.h"

#include <sys/param.h>

#define DEBT_S 10.0 /* what passes beyond this is not paid for later */
#define EXPECTED_S 0.05

bool bucket_has_room(struct bucket *bucket, uint32_t amount, double credit_s, double now_s)
{
    if (now_s > bucket->expected_s)
        bucket->expected = 0;
    if (now_s > bucket->filled_s) {
        bucket->balance += (now_s - bucket->filled_s) * bucket->rate;
        bucket->balance = MIN(bucket->balance, bucket->rate * BURST_MS / 1000);
        bucket->filled_s = now_s;
    }
    if (bucket->rate <= 0 || bucket->balance >= (amount ? -credit_s * bucket->rate : bucket->expected))
        return true;
    /* It holds this request until the next look. */
    bucket->held_s += MAX(0, now_s + TICK_S - MAX(now_s, bucket->noted_s));
    bucket->noted_s = MAX(bucket->noted_s, now_s + TICK_S);
    return false;
}

/* Threads that wait between changes go on one by one. Together they would use up the credit. */
void bucket_pay(struct bucket *bucket, uint32_t amount, double now_s)
{
    if (now_s > bucket->expected_s) {
        bucket->expected = 0;
        bucket->expected_s = now_s + EXPECTED_S;
    }
    bucket->expected = amount ? MAX(0, bucket->expected - 1) : bucket->expected + 1;
    if (bucket->rate > 0 && bucket->balance > -DEBT_S * bucket->rate)
        bucket->balance -= amount;
}
