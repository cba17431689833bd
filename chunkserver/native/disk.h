/*
 * A target on a disk, as the threads see it: its directory of segments, cached rows, and who is using them. Its mutex
 * is never held during a system call that may wait for the disk.
 *
 * A thread touches the disk only during a visit, and at most DISK_VISITS_MAX do so at a time. That bounds the threads
 * that are lost if it hangs. Python's watch sees how long the oldest visit has made no progress, and decides when the
 * disk has failed.
 */
#pragma once

#include "caching.h"
#include "rows.h"
#include "transport/native/constants.h"
#include "transport/native/timing.h"

#define DISK_VISITS_MAX 16
#define SUSPECTS_MAX 16
#define CLUSTER_ID_BYTES 16

struct range {
    unsigned long long chunk, offset, length;
};

/* What has happened since Python last asked. */
struct disk_report {
    unsigned long long gets;
    struct timing reads;
    int suspect_count;
    struct range suspects[SUSPECTS_MAX]; /* reads that failed: Python repeats them, and logs and counts what is wrong */
};

struct disk {
    int segments_fd;
    void *read_rows; /* a function of Python, or NULL; needs the interpreter's lock */
    struct rows rows;
    unsigned char cluster_id[CLUSTER_ID_BYTES];
    atomic_int references;
    _Atomic uint64_t target; /* its number; 0: requests are left to Python */
    _Atomic int64_t progress_ns[DISK_VISITS_MAX]; /* of each visit; 0: the place is free */
    struct caching caching;
    struct mutex mutex;
    pthread_cond_t has_room;
    int visits;
    bool is_closed;
    struct disk_report report;
};

/* With one reference. ``rows_bytes``: as for rows_init(). May wait for the disk. NULL, with errno. */
struct disk *disk_open(const char *segments_directory, const void *cluster_id, size_t rows_bytes);
/* Admits no more visits. The descriptor is closed now, or at the end of the last visit. May wait for the disk. */
void disk_close(struct disk *disk);
struct disk *disk_retain(struct disk *disk);
void disk_release(struct disk *disk);

/* Begins a visit, and returns its place in ``progress_ns``. -1: the disk is closed, stalls, or has no room for
 * DISK_STALL_MS. */
int disk_enter(struct disk *disk);
void disk_leave(struct disk *disk, int place, unsigned gets);
/* 0 without a visit. */
int64_t disk_longest_ns(struct disk *disk);

/* Opens a segment for reading. -1, with errno. */
int disk_open_segment(const struct disk *disk, uint32_t segment);

void disk_note_read(struct disk *disk, int64_t took_ns, bool failed);
void disk_note_suspect(struct disk *disk, struct range range);
struct disk_report disk_take_report(struct disk *disk);
