#include "caching.h"

#include <stdatomic.h>

#define HOT_S 10
#define SECONDS_MASK 0x3fffu
#define QUICK_NS 3000000 /* less than a seek */
#define QUICK_NS_PER_BYTE 2
#define SLOW_FROM 16
#define SLOWNESS_MAX (2 * SLOW_FROM)
#define MEASURED_EVERY 64 /* so a slow disk can show that it has become quick */

bool caching_bypasses(struct caching *caching, uint64_t hash, bool is_large_chunk, int64_t now_s)
{
    bool is_slow = caching->slowness >= SLOW_FROM;
    uint32_t entry = ((uint32_t)(hash >> 32) & ~SECONDS_MASK) | ((uint32_t)now_s & SECONDS_MASK), before;

    if (is_slow && !is_large_chunk && ++caching->unmeasured % MEASURED_EVERY)
        return false;
    before = atomic_exchange(&caching->recent_reads[hash % RECENT_READS], entry);
    return (before ^ entry) > SECONDS_MASK || (!is_slow && ((entry - before) & SECONDS_MASK) > HOT_S);
}

void caching_note(struct caching *caching, uint64_t bytes, int64_t took_ns)
{
    bool is_quick = took_ns < QUICK_NS + QUICK_NS_PER_BYTE * (int64_t)bytes;
    unsigned slowness = caching->slowness;

    if (is_quick ? slowness > 0 : slowness < SLOWNESS_MAX)
        caching->slowness = is_quick ? slowness - 1 : slowness + 1;
}
