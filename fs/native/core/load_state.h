/* The part of `struct session` for load.h, users.h and caps.h. It has only types. */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "transport/native/constants.h"
#include "transport/native/threads.h"

#define LOAD_SETS 2048 /* sets of callers, and of requests in progress */
#define LOAD_WAYS 4 /* records in each set; then the oldest is replaced */
#define LOAD_GROUPS 1024
#define UNREAD_MAX 1024
#define SPARED_MAX 64
#define CHANGED_MAX 251
#define USER_SETS 509
#define WRITTEN_MAX 1021
#define GROUP_CAPS 2 /* the cap of a group's job, and that of all jobs of its user */

struct counts { /* as Load in mds/messages/jobs.py */
    unsigned long long calls, changes, read_bytes, written_bytes;
    double waited_s;
};

/* The threads of one user in one cgroup. Number 0 has all that find no room. */
struct group {
    char *cgroup; /* owned: the text of /proc/PID/cgroup, or "" if that is unknown; NULL: the record is free */
    uint64_t hash;
    uint32_t uid;
    unsigned caps[GROUP_CAPS]; /* 0: none */
    bool may_map; /* the group has opened a file so that it can store into its pages */
    double used_s;
    struct counts counts;
};

struct caller {
    uint32_t thread, uid;
    struct group *group; /* NULL: its cgroup has not been read yet */
    double used_s, asked_s; /* the time of its last request, 0 in a free record; when its cgroup was last asked for */
    uint32_t served; /* the thread for which it reads ahead; 0: none */
    bool is_ending; /* the thread is being killed */
    bool may_map; /* stands for the group's ``may_map``, while the thread has no group */
    bool has_created; /* the thread has created a file, or truncated one by opening it, since its last FLUSH */
    bool has_changed_name; /* the thread's last request has changed a name */
    uint64_t node; /* the node of that request */
    bool has_waited; /* the thread has waited for room, since its last change of a name */
    struct counts counts; /* the thread's load while it has no group */
};

enum use {
    USES_INODE, /* any request */
    USES_BYTES, /* it has opened, read or written the file, and not closed it */
    MAY_MAP, /* likewise with O_RDWR; a mapping outlives the close */
    USES
};

struct user {
    uint64_t node;
    double at_s; /* 0: the record is free */
    struct group *group; /* NULL: use the group of ``caller``, if that is still the record of ``thread`` */
    struct caller *caller;
    uint32_t thread;
};

/* A file with a write whose commit is not paid for. */
struct written {
    uint64_t node;
    const struct caller *writer;
    bool is_committed; /* the write was committed within its call */
};

struct begun {
    uint64_t unique;
    double at_s; /* 0: the record is free */
    struct caller *caller;
    uint32_t read_bytes; /* the bytes that the request asks for */
};

enum resource {
    OF_BYTES,
    OF_CHANGES,
    RESOURCES
};

struct bucket { /* as Bucket in fs/vfs/meters.py */
    double rate, balance, filled_s; /* a rate of 0 is no limit */
    double held_s, noted_s; /* for how long it has held requests, up to when */
    double expected, expected_s; /* changes of threads that it has just let go on; until when it keeps room for them */
};

struct load {
    struct mutex lock; /* guards all but the atomics; no other lock is taken under it */
    atomic_bool is_on;
    struct caller callers[LOAD_SETS][LOAD_WAYS];
    struct begun begun[LOAD_SETS][LOAD_WAYS];
    struct group groups[LOAD_GROUPS];
    struct caller mappers[LOAD_GROUPS]; /* stand for each group when the kernel writes its pages back */
    struct user users[USES][USER_SETS][LOAD_WAYS];
    struct written written[WRITTEN_MAX];
    struct caller *unread[UNREAD_MAX]; /* a stack: the newest thread is the most likely to be still there */
    unsigned unread_count;
    pthread_cond_t has_unread;

    struct bucket caps[1 + LIMITS_MAX][RESOURCES]; /* the first is for all of the mount */
    unsigned cap_count;
    TAILQ_HEAD(, held) held;
    size_t held_bytes, held_reads;
    _Atomic double due_s; /* the time of the next look at ``held``; 0: it is empty */
    int timer; /* readable from then on */
    uint64_t changed[CHANGED_MAX]; /* directories in which capped jobs have changed names */
    uint64_t spared[SPARED_MAX];
    unsigned spared_beyond; /* files that found no room: then all files are spared */
};
