#include "core/lease_clock.h"

#include <time.h>

double lease_now_s(void)
{
    struct timespec now;

    if (clock_gettime(CLOCK_BOOTTIME, &now))
        return INFINITY; /* every lease has expired */
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static _Atomic int64_t present_offset_ns; /* 0: it is not set */

int64_t present_ns(void)
{
    int64_t offset_ns = present_offset_ns;
    struct timespec now;

    clock_gettime(offset_ns ? CLOCK_BOOTTIME : CLOCK_REALTIME, &now);
    return (int64_t)now.tv_sec * NS + now.tv_nsec + offset_ns;
}

void set_present(int64_t offset_ns)
{
    present_offset_ns = offset_ns;
}

void split_seconds(double valid_s, uint64_t *seconds, uint32_t *nanoseconds)
{
    *seconds = (uint64_t)valid_s;
    *nanoseconds = (uint32_t)((valid_s - (double)*seconds) * 1e9);
}

static double within_leases(const struct request *request, double valid_s)
{
    assert(request->left_s > 0);
    return Py_MIN(valid_s, request->left_s);
}

bool reply_entry(struct request *request, const struct lease_clock *leases, const struct fuse_attr *attr)
{
    struct fuse_entry_out *entry = &request->reply.entry;

    if (attr) {
        entry->attr = *attr;
        entry->nodeid = attr->ino;
        request->reply.entry_node = attr->ino;
    }
    split_seconds(within_leases(request, leases->entry_s), &entry->entry_valid, &entry->entry_valid_nsec);
    split_seconds(within_leases(request, leases->attr_s), &entry->attr_valid, &entry->attr_valid_nsec);
    return reply_with(request, entry, sizeof *entry);
}

bool reply_attributes(struct request *request, const struct lease_clock *leases, const struct fuse_attr *attr)
{
    struct fuse_attr_out *answer = &request->reply.attr;

    answer->attr = *attr;
    split_seconds(within_leases(request, leases->attr_s), &answer->attr_valid, &answer->attr_valid_nsec);
    return reply_with(request, answer, sizeof *answer);
}
