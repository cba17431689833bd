/* Until when the extension may answer from leased data, and how long the kernel may cache these answers. No lock. */
#pragma once

#include <Python.h>

#include "core/request.h"

#define NS 1000000000LL

struct lease_clock {
    _Atomic double until_s; /* CLOCK_BOOTTIME */
    _Atomic double entry_s, attr_s; /* the longest time for which the kernel may cache a reply */
};

/* CLOCK_BOOTTIME. */
double lease_now_s(void);

/* The cluster's time of day (mds/client/cluster_clock.py): CLOCK_BOOTTIME plus an offset, or until that is set the
 * machine's. A process has one mount, so the offset is the process's. */
int64_t present_ns(void);
void set_present(int64_t offset_ns);

/* As reply_with(), for as long as the kernel may cache it. An entry with ``attr`` NULL: the name does not exist. */
bool reply_entry(struct request *request, const struct lease_clock *leases, const struct fuse_attr *attr);
bool reply_attributes(struct request *request, const struct lease_clock *leases, const struct fuse_attr *attr);

void split_seconds(double valid_s, uint64_t *seconds, uint32_t *nanoseconds);
