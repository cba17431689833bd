#include "create/bursts.h"

#include <sys/param.h>

static struct burst *burst_of(struct bursts *bursts, uint32_t thread)
{
    struct burst *burst = &bursts->slots[thread % BURST_SLOTS];

    if (burst->thread != thread)
        *burst = (struct burst){.thread = thread};
    return burst;
}

bool is_in_burst(struct bursts *bursts, uint32_t thread, double now_s)
{
    struct burst *burst = burst_of(bursts, thread);

    burst->level = MAX(0.0, burst->level - (now_s - burst->at_s) * bursts->falls_per_s);
    burst->at_s = now_s;
    return burst->level >= bursts->threshold;
}

/* With twice the threshold a burst outlasts a short pause, as when its program waits for room in the queue. */
void count_in_burst(struct bursts *bursts, uint32_t thread, double now_s)
{
    struct burst *burst = burst_of(bursts, thread);

    burst->level = MIN(burst->level + 1, 2 * bursts->threshold);
    burst->at_s = now_s;
}
