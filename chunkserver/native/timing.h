/*
 * `Timing` of base/metrics/timings.py, to which Python adds these from time to time.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <time.h>

#define TIMING_BOUNDS 12
#define NS_PER_MS INT64_C(1000000)

static const int64_t timing_bounds_us[TIMING_BOUNDS] = {
    100, 250, 1000, 2500, 10000, 25000, 100000, 250000, 1000000, 2500000, 10000000, 30000000,
};

struct timing {
    unsigned long long counts[TIMING_BOUNDS + 1], total_ns, errors, sent_bytes;
};

static inline int64_t now_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 * NS_PER_MS + now.tv_nsec;
}

static inline struct timespec as_timespec(int64_t ns)
{
    return (struct timespec){ns / (1000 * NS_PER_MS), ns % (1000 * NS_PER_MS)};
}

static inline void timing_add(struct timing *timing, int64_t took_ns, bool failed, uint64_t sent_bytes)
{
    int at = 0;

    while (at < TIMING_BOUNDS && took_ns > timing_bounds_us[at] * 1000)
        at++;
    timing->counts[at]++;
    timing->total_ns += took_ns;
    timing->errors += failed;
    timing->sent_bytes += sent_bytes;
}
