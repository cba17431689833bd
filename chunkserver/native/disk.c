#include "disk.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int open_at(int directory, const char *path, int flags)
{
    int fd = openat(directory, path, flags | O_RDONLY | O_CLOEXEC | O_NOATIME);

    /* Only the file's owner and root may ask for O_NOATIME. */
    return fd < 0 && errno == EPERM ? openat(directory, path, flags | O_RDONLY | O_CLOEXEC) : fd;
}

struct disk *disk_open(const char *segments_directory, const void *cluster_id, size_t rows_bytes)
{
    struct disk *disk = calloc(1, sizeof *disk);
    pthread_condattr_t monotonic;

    if (!disk)
        return NULL;
    if ((disk->segments_fd = open_at(AT_FDCWD, segments_directory, O_PATH)) < 0) {
        int error = errno;

        free(disk);
        errno = error;
        return NULL;
    }
    memcpy(disk->cluster_id, cluster_id, CLUSTER_ID_BYTES);
    disk->references = 1;
    rows_init(&disk->rows, rows_bytes);
    mutex_init(&disk->mutex);
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&disk->has_room, &monotonic);
    return disk;
}

static void unlock_and_close_if(struct disk *disk, bool is_last)
{
    mutex_unlock(&disk->mutex);
    if (is_last)
        close(disk->segments_fd);
}

void disk_close(struct disk *disk)
{
    bool was_open;

    mutex_lock(&disk->mutex);
    was_open = !disk->is_closed;
    disk->is_closed = true;
    disk->target = 0;
    pthread_cond_broadcast(&disk->has_room);
    unlock_and_close_if(disk, was_open && !disk->visits);
}

struct disk *disk_retain(struct disk *disk)
{
    assert(disk->references > 0);
    disk->references++;
    return disk;
}

/* A disk that was not closed hangs, and close(2) could hang with it: its descriptor stays open, as Python's do. */
void disk_release(struct disk *disk)
{
    assert(disk->references > 0);
    if (--disk->references)
        return;
    assert(!disk->visits && !disk->read_rows);
    rows_destroy(&disk->rows);
    pthread_cond_destroy(&disk->has_room);
    mutex_destroy(&disk->mutex);
    free(disk);
}

int64_t disk_longest_ns(struct disk *disk)
{
    int64_t now = now_ns(), oldest = now;

    for (int place = 0; place < DISK_VISITS_MAX; place++) {
        int64_t progress = disk->progress_ns[place];

        if (progress && progress < oldest)
            oldest = progress;
    }
    return now - oldest;
}

int disk_enter(struct disk *disk)
{
    struct timespec until = as_timespec(now_ns() + DISK_STALL_MS * NS_PER_MS);
    int place = -1;

    if (disk_longest_ns(disk) >= DISK_STALL_MS * NS_PER_MS)
        return -1;
    mutex_lock(&disk->mutex);
    while (!disk->is_closed && disk->visits == DISK_VISITS_MAX &&
           !mutex_wait_until(&disk->mutex, &disk->has_room, &until))
        continue;
    if (!disk->is_closed && disk->visits < DISK_VISITS_MAX) {
        for (place = 0; disk->progress_ns[place];)
            place++;
        disk->progress_ns[place] = now_ns();
        disk->visits++;
    }
    mutex_unlock(&disk->mutex);
    return place;
}

void disk_leave(struct disk *disk, int place, unsigned gets)
{
    mutex_lock(&disk->mutex);
    assert(disk->visits > 0 && disk->progress_ns[place]);
    disk->progress_ns[place] = 0;
    disk->visits--;
    disk->report.gets += gets;
    unlock_and_close_if(disk, disk->is_closed && !disk->visits);
    pthread_cond_signal(&disk->has_room);
}

int disk_open_segment(const struct disk *disk, uint32_t segment)
{
    static const char *const suffixes[] = {"seg", "open", "seg"}; /* it may be sealed between the first two */
    char name[32];

    for (size_t at = 0; at < sizeof suffixes / sizeof *suffixes; at++) {
        int fd;

        snprintf(name, sizeof name, "%08u.%s", segment, suffixes[at]);
        if ((fd = open_at(disk->segments_fd, name, 0)) >= 0 || errno != ENOENT)
            return fd;
    }
    return -1;
}

void disk_note_read(struct disk *disk, int64_t took_ns, bool failed)
{
    mutex_lock(&disk->mutex);
    timing_add(&disk->report.reads, took_ns, failed, 0);
    mutex_unlock(&disk->mutex);
}

void disk_note_suspect(struct disk *disk, struct range range)
{
    mutex_lock(&disk->mutex);
    if (disk->report.suspect_count < SUSPECTS_MAX)
        disk->report.suspects[disk->report.suspect_count++] = range;
    mutex_unlock(&disk->mutex);
}

struct disk_report disk_take_report(struct disk *disk)
{
    struct disk_report report;

    mutex_lock(&disk->mutex);
    report = disk->report;
    disk->report = (struct disk_report){0};
    mutex_unlock(&disk->mutex);
    return report;
}
