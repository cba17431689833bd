/*
 * The state of one read engine (docs/internals/read_path.md, "The read engine").
 *
 * A *request* waits for *runs*: adjacent blocks of one chunk, which are fetched and cached together. A run is routed to
 * the queue of a server or of the local disks, and worker threads fetch it from there. If a connection fails, the
 * run is routed to the next copy. Any other failure ends it, and Python reads those bytes.
 *
 * The engine's lock protects whatever names no other. No system call and no copy of data runs under it. Only Python's
 * thread changes ``is_closed``, ``map``, ``servers``, ``links`` and the cache's bounds, so it reads them without the
 * lock. A worker writes only to its own buffer, which becomes the run's after it was verified, or to a sink.
 */
#pragma once

#include <sys/queue.h>

#include "api.h"
#include "buffers.h"
#include "sinks.h"
#include "transport/native/frame.h"
#include "transport/native/stream.h"
#include "transport/native/constants.h"

#define RUN_BYTES_MAX (4u << 20) /* no run crosses a multiple of this */
#define RUN_HASHES_BYTES_MAX (RUN_BYTES_MAX / BLOCK_BYTES * BLOCK_HASH_BYTES)
#define REQUEST_BYTES_MAX (96u << 10) /* as many bytes take as much processor time as a request, on both sides */
#define BATCH_RUNS_MAX 64
#define BATCH_BYTES_MAX (1u << 20)
#define PIPELINE_MAX 4
#define CONTROL_BYTES_MAX (2 * HASHES_BYTES_MAX)
#define VERIFIED_BYTES (4 * BLOCK_BYTES) /* bytes verified at a time, while the processor's cache has them */
#define ANSWERING_MAX 64
#define HANGING_MAX 16 /* with so many workers lost to local disks, no further run is routed there */
#define KEEPING_MAX 4 /* workers that write to the node's cache */
/* The fetches that are under way when HANGING_MAX is reached may hang, too. */
#define WORKERS_MAX (2 * FETCHES_MAX + HANGING_MAX + ANSWERING_MAX + KEEPING_MAX)
#define NODE_CACHE_DIRECTORY_BYTES 128
#define ASKED_MAX 32 /* misses that Python has passed to the cache server */
#define SEGMENTS_MAX 128
#define LOCATIONS 16384
#define HASH_BUCKETS 8192
#define MISSED 4096 /* entries of misses.c */
#define GIVEN 4096 /* entries of given.c, each for RUN_BYTES_MAX of a chunk */
#define TROUBLES 1024
#define HEDGE_SHARE 20 /* the hedges' share of the fetched bytes */
#define HEDGE_BYTES_MAX (16u << 20) /* what the budget saves up, and begins with */

TAILQ_HEAD(runs, run);
STAILQ_HEAD(requests, request);

/* Runs for which a program waits come first. */
struct queue {
    struct runs urgent, ahead;
    size_t urgent_bytes, bytes; /* by run_weight() */
};

/* Why a run is in the cache. Each reason has its own bound. */
enum shelf {
    FETCHED,
    WRITTEN,
    SPENT,
    SPENT_DIRECTLY,
    SHELVES
};

struct run {
    struct range at; /* whole blocks, unless ``is_exact`` */
    bool is_exact; /* it begins or ends inside a block, and is for one request; it is never indexed */
    enum {
        PENDING,
        READY,
        FAILED
    } state;
    char *data; /* READY */
    struct sink *sink; /* not NULL: it is for that sink alone, and never indexed */
    char *place; /* where the run's bytes go in the sink */
    bool is_place_taken; /* only its first fetch writes there; a hedge or another attempt has a buffer */
    bool is_in_place; /* ``data`` is ``place`` */
    unsigned users; /* the index, parts of requests, batches, views of Python */
    bool is_indexed;
    LIST_ENTRY(run) in_bucket;
    SLIST_ENTRY(run) in_unused;
    TAILQ_ENTRY(run) in_list; /* PENDING: in ``queue``, unless a worker has it. READY and indexed: on its shelf */

    struct queue *queue;
    SLIST_HEAD(, part) waiters;
    uint32_t target;
    unsigned attempts;
    unsigned fetches; /* batches that have it. With a hedge there are two, or one and a server's queue */
    bool is_urgent;
    bool is_past_node_cache; /* until then it waits in the queue of the disks for that cache, not for a segment */
    enum {
        MAY_LOCATE,
        WAS_REPORTED,
        NOT_LOCAL
    } local; /* Python is asked once where it lies */

    enum shelf shelf;
    uint64_t used_at;
    size_t unread_bytes;
    bool is_read_directly;
};

struct part {
    struct run *run;
    struct request *request;
    SLIST_ENTRY(part) in_run;
    uint32_t range; /* an index into the request's ranges */
    uint32_t offset, length; /* in the run */
};

enum purpose {
    AHEAD, /* no program waits for it yet */
    FOR_PYTHON,
    FOR_KERNEL, /* for its page cache */
    FOR_DIRECT_READ, /* of a mount, past the page cache */
    FOR_PROGRAM, /* a thread of the program waits in the engine (program_reads.c) */
    FOR_NODE_CACHE /* its context is a ``keep`` */
};

struct request {
    enum purpose purpose;
    engine_answer answer; /* NULL: Python takes it from ``finished`` */
    struct sink *sink; /* or NULL. A worker fills it before Python gets the request */
    void *context;
    STAILQ_ENTRY(request) in_list;
    size_t ranges, bytes, count, pending;
    struct part parts[];
};

/* One request to a server, from when a worker takes its runs until the reply has ended. */
struct batch {
    struct link *link; /* NULL: it has ended */
    uint64_t request_id;
    uint32_t target;
    bool is_pipelined; /* behind another on its link */
    bool got_blocks; /* the server has sent whole blocks instead of an exact range */
    bool has_hashes; /* the hashes of its only run are known, so the reply needs none */
    unsigned char hashes[RUN_HASHES_BYTES_MAX];
    size_t count, bytes; /* by run_weight() */
    struct item {
        struct run *run; /* without the lock only its range, sink and place may be used */
        size_t sent_bytes; /* in the reply's payload */
        const unsigned char *hashes; /* the hashes of the sent bytes; NULL: these are wrong in any case */
        char *buffer;
        bool is_in_place; /* its bytes go to the run's place, and it has no buffer */
        bool is_verified;
    } items[BATCH_RUNS_MAX];
    int64_t sent_us;
    uint64_t received_before; /* the server's ``received_bytes`` and ``owed_bytes`` at that time */
    size_t owed_bytes;
    TAILQ_ENTRY(batch) in_engine;
};

/* How far the next reply on a link has come. */
struct reply {
    enum {
        IN_HEADER,
        IN_CONTROL,
        IN_PAYLOAD
    } stage;
    size_t done_bytes; /* the received part of the header, the control, or the item */
    struct frame frame;
    struct batch *batch;
    struct item *item;
    char *buffer; /* receives the bytes of ``item`` */
    const unsigned char *hash_list; /* verified, in the control of a reply to GET; or NULL */
    int64_t awaited_us, wait_us; /* since when, and for how long until it began */
    int64_t due_ms; /* the deadline for the next piece of the reply */
};

enum link_state {
    IDLE,
    BUSY,
    DEAD
};

/* A connection. Only Python's thread makes and frees one. A BUSY one belongs to one thread, which needs no lock for it,
 * or is *watched*: then it belongs to the worker that will get its event. */
struct link {
    struct stream *stream;
    struct server *server;
    void *owner; /* Python's part of it */
    _Atomic enum link_state state; /* Python's thread looks at this and at ``used_ms`` before it takes the lock */
    int failure; /* DEAD: an errno; 0 if it was merely unused */
    uint64_t last_request, last_sent;
    _Atomic int64_t used_ms;
    LIST_ENTRY(link) in_engine, in_server;

    struct mutex handover; /* guards the next four fields, when one thread leaves the link to another */
    int watched_fd; /* -1: it has never been watched */
    bool is_watched, is_late;
    int64_t watched_until_ms;

    size_t unanswered;
    struct batch batches[PIPELINE_MAX]; /* their replies may come in any order */
    struct reply reply;
    unsigned char control[CONTROL_BYTES_MAX];
};

struct pace {
    double busy_us, bytes; /* recent sums */
    double bulk_us, bulk_bytes; /* the same, of the time in which it owed much */
    int64_t at_us; /* they are up to date until then, */
    uint64_t counted_bytes; /* and until this value of ``received_bytes`` */
    int64_t untaken_us, total_us; /* parts of ``busy_us``, unfaded: since Python last asked, and ever */
    int64_t wait_us, delay_us; /* the time until a reply begins; the same if the server owes no other */
    uint32_t quickest_target;
    int64_t quickest_wait_us;
};

/* A chunkserver, over one network path. */
struct server {
    uint32_t number;
    bool is_cut; /* the path is down; only Python's thread uses this */
    size_t owed_bytes; /* the size of the server's batches */
    _Atomic uint64_t received_bytes; /* the total so far; workers add to it without the lock */
    struct pace pace;
    struct queue queue;
    LIST_HEAD(, link) idle;
    unsigned links; /* idle and busy */
    enum {
        SETTLED,
        WANTS_LINK,
        DIALLING
    } dial;
    int64_t avoid_until_ms, no_dial_until_ms;
    int64_t waiting_since_us, waited_us; /* the wait of small chunks for a link: now (or 0), and since the last dial */
    int64_t no_exact_until_ms; /* the server sends whole blocks in any case */
    bool is_listed;
    TAILQ_ENTRY(server) in_wanted;
    STAILQ_ENTRY(server) in_to_dial;
};

/* The map has one for each path to its chunkserver. ``remote_until_ms`` counts in the first. */
struct target {
    uint32_t id;
    struct server *server;
    int64_t remote_until_ms; /* its segments are not read here before that */
    int64_t wait_us, waited_at_us; /* the time until its recent replies began; the time of the last */
    struct untaken {
        uint64_t replies, bytes;
        int64_t wait_us;
    } untaken; /* sums, since Python last asked */
};

struct trouble {
    uint64_t chunk;
    int64_t at_us;
    uint32_t target;
    uint8_t fragment;
    bool is_late; /* otherwise its reply was an error, or wrong */
};

struct segment {
    uint64_t key;
    int fd;
    unsigned users; /* 0: the slot is free */
    bool is_offered;
};

/* Where a chunk's record lies on a local disk, as its chunkserver says. */
struct location {
    uint64_t chunk, segment, position;
    uint32_t target, hashes_offset, data_offset;
};

/* Blocks of a chunk that are in one file of the node's cache. */
struct place {
    size_t start, stop; /* the range of the file's part, in the chunk */
    size_t offset, length; /* the range of the blocks, in the file */
};

/* The part of a chunk that one file of the node's cache holds, from a miss until that file is written. */
struct keep {
    struct range part;
    size_t file_bytes; /* in whole pages */
    LIST_ENTRY(keep) in_cache;
};

struct node_cache {
    char directory[NODE_CACHE_DIRECTORY_BYTES]; /* empty: there is none */
    bool is_direct;
    int64_t avoid_until_ms;

    bool asks_server; /* misses wait in ``missed`` for Python, and then in ``asked`` for the cache server */
    struct queue missed;
    struct run *asked[ASKED_MAX];

    LIST_HEAD(, keep) keeps;
    struct requests ready; /* of the keeps whose runs have ended, until a worker takes them */
    size_t waiting_bytes, ready_bytes, writing_bytes; /* files: not begun; those of them in ``ready``; begun */
    size_t room_bytes; /* what the cache server has granted, less the files that were begun */
    size_t low_bytes; /* with less room to spare, Python is asked for more */
    bool expects_room; /* a keep waits for room, because the last request for it got enough */
    bool wants_room; /* Python has been woken for that */
    struct kept { /* since Python last asked */
        uint64_t folder_bytes[CACHE_FOLDERS], data_bytes;
        int failure;
    } kept;
};

struct hash_lists {
    LIST_HEAD(hash_bucket, hash_list) buckets[HASH_BUCKETS];
    TAILQ_HEAD(, hash_list) order; /* the least recently used first */
    size_t bytes;
};

struct worker {
    struct engine *engine;
    struct run *on_disk; /* what it reads from a local disk; NULL again if that took too long */
    int64_t since_ms;
};

/* Fetches and answers have separate bounds, so that cached bytes never wait for a silent disk. */
struct workers {
    void *(*main)(void *worker);
    struct worker all[WORKERS_MAX];
    int epoll_fd, wake_fd; /* idle workers wait in the first, for the watched links and for the second */
    unsigned count, idle_count;
    unsigned answering, on_links; /* how many workers answer requests, and work on links */
    unsigned keeping; /* workers that write to the node's cache; they may hang, and nothing waits for them */
    unsigned fetching; /* workers on disks, and ``busy_links`` */
    unsigned busy_links;
    unsigned cores, allowed; /* what bounds them: the process's processors, and the fetches that Python allows */
    unsigned hanging; /* workers that hang on a disk; these do not count as fetching */
    bool is_starting; /* a thread is being created for all[count] */
    bool is_waking; /* a worker was woken and has not run yet */
};

struct map {
    unsigned long long salt;
    struct target *targets; /* the targets that are up, by rising id */
    size_t targets_count;
    struct server **servers; /* the servers of those targets, each once */
    size_t servers_count;
    uint32_t *groups; /* for each its id, its length, and its targets */
    uint32_t *group_at; /* by id: the position of its length in ``groups``, or 0 */
};

struct engine {
    struct engine_api api; /* first, so that a pointer to it is one to the engine */
    struct mutex lock;
    pthread_cond_t none_idle; /* signals that a closed engine has no idle worker left */
    LIST_ENTRY(engine) in_process;
    atomic_uint users; /* Python's object, and the workers */
    bool is_closed;
    struct {
        struct mutex lock; /* Python closes the descriptor after engine_close() */
        int fd; /* an eventfd, or -1 */
    } wake;
    enum {
        NO_NEWS,
        SIGNAL_DUE,
        SIGNALLED
    } python;
    int timeout_ms;
    uint64_t counters[COUNTER_COUNT];

    LIST_HEAD(bucket, run) *index;
    size_t index_mask;
    struct {
        struct runs runs; /* the least recently used first */
        size_t bytes, bytes_max;
    } shelves[SHELVES];
    size_t pending_bytes;
    size_t extra_bytes; /* room beyond the bound of FETCHED, while large chunks are read ahead */
    int64_t extra_until_ms;
    int64_t degraded_until_ms; /* Python has computed a fragment a short time before */
    struct missed {
        uint64_t key, since_bytes; /* ``missed_bytes`` before its first miss */
        uint32_t cost_bytes, end; /* of its misses; where the last has ended in the chunk */
    } missed[MISSED];
    uint64_t missed_bytes; /* what all misses have cost */
    struct given {
        uint64_t key, blocks;
    } given[GIVEN];
    uint64_t given_era; /* a part of each key */
    atomic_size_t unit_bytes; /* a read fetches whole units of this size: a block, or more */
    uint64_t uses;
    SLIST_HEAD(, run) unused; /* freed by the next engine_unlock() */
    struct buffers buffers;
    struct hash_lists hash_lists;
    struct requests answerable, finished;

    struct map map;
    struct server **servers;
    size_t servers_count;
    TAILQ_HEAD(, server) wanted; /* servers whose queue or links have changed, or that can take a request */
    STAILQ_HEAD(, server) to_dial; /* servers that are WANTS_LINK */
    LIST_HEAD(, link) links;
    TAILQ_HEAD(, batch) batches;
    double typical_us_per_byte;
    bool is_far; /* all servers that were measured answer late */
    size_t hedge_bytes; /* the budget */
    enum {
        NO_REVIEWS,
        REVIEW_WANTED, /* a batch was sent since the last one */
        REVIEWING
    } review;
    struct trouble troubles[TROUBLES];

    struct node_cache node_cache;
    struct queue unlocated, disks;
    struct location *locations;
    struct segment segments[SEGMENTS_MAX];

    struct workers workers;
    bool disks_turn; /* local disks and servers alternate */
};

static inline size_t round_up(size_t bytes, size_t unit)
{
    return (bytes + unit - 1) / unit * unit;
}

static inline size_t smaller(size_t one, size_t other)
{
    return one < other ? one : other;
}

static inline size_t larger(size_t one, size_t other)
{
    return one > other ? one : other;
}

static inline int64_t now_in_us(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

/* What it costs a server, which reads whole pages. */
static inline size_t run_weight(const struct run *run)
{
    return round_up(run->at.length, PAGE_BYTES);
}

/* About how much of each other fragment Python needs to compute this range of one (fs/chunks/degraded_read.py). */
static inline size_t rebuilt_bytes(const struct range *range)
{
    return smaller(range->chunk_bytes, larger(2 * (size_t)range->length, RUN_BYTES_MAX / 4));
}

/* Such runs share a request. */
static inline bool is_whole_and_small(const struct run *run)
{
    return run->at.length == run->at.chunk_bytes && run->at.length <= GET_MANY_CHUNK_BYTES_MAX;
}

/* Enough to use the cores, and to keep every server busy. */
static inline size_t fetching_max(const struct engine *engine)
{
    size_t wanted = larger(4 * (size_t)engine->workers.cores, 2 * engine->map.servers_count);

    return smaller(engine->workers.allowed, larger(wanted, 32));
}

/* False: the process may have no thread, or all hang. */
static inline bool engine_has_worker(const struct engine *engine)
{
    const struct workers *workers = &engine->workers;

    assert_held(&engine->lock);
    /* A new worker may be writing before it is counted. */
    return workers->count + (workers->keeping && workers->is_starting) > workers->hanging + workers->keeping;
}

/* Whether a miss may end in a file of the node's cache. */
static inline bool node_cache_takes(const struct node_cache *cache)
{
    return cache->expects_room || cache->room_bytes > cache->waiting_bytes;
}

/* Has the next engine_unlock() wake Python. */
static inline void engine_wake_python(struct engine *engine)
{
    assert_held(&engine->lock);
    if (engine->python == NO_NEWS)
        engine->python = SIGNAL_DUE;
}
