/*
 * `Timing` of base/metrics/timings.py, to which Python adds these from time to time.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <time.h>

#include "transport/native/constants.h"

#define NS_PER_MS INT64_C(1000000)

static const double timing_bounds_s[] = TIMING_BOUNDS_S;

struct timing {
    unsigned long long counts[TIMING_BOUNDS_S_COUNT + 1], total_ns, errors, sent_bytes;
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

    while (at < TIMING_BOUNDS_S_COUNT && (double)took_ns > timing_bounds_s[at] * 1e9)
        at++;
    timing->counts[at]++;
    timing->total_ns += took_ns;
    timing->errors += failed;
    timing->sent_bytes += sent_bytes;
}
