/*
 * The state of one read engine (docs/internals/data_path.md, "The read engine").
 *
 * A *request* waits for *runs*: adjacent blocks of one chunk, which are fetched and cached together. A run is routed to
 * the queue of a server or of the local disks, and a worker thread fetches it from there. If a connection fails, the
 * run is routed to the next copy. Any other failure ends it, and Python reads those bytes.
 *
 * One lock protects everything, and is never held while waiting for a disk, a server or the interpreter. Functions need
 * it unless they say otherwise. A worker writes only to its own buffer, which becomes the run's after it was verified.
 */
#pragma once

#include <pthread.h>
#include <semaphore.h>
#include <sys/queue.h>

#include "api.h"
#include "transport/native/stream.h"
#include "transport/native/constants.h"

#define RUN_BYTES_MAX (4u << 20) /* no run crosses a multiple of this */
#define SMALL_CHUNK_BYTES_MAX (512u << 10) /* GET_MANY_CHUNK_BYTES_MAX of base/limits.py */
#define BATCH_RUNS_MAX 64
#define BATCH_BYTES_MAX (1u << 20)
#define SERVER_LINKS_MAX 8
#define WORKERS_MAX 64 /* also those that a hanging disk keeps */
#define SEGMENTS_MAX 128
#define LOCATIONS 16384
#define SIZE_CLASSES 40

TAILQ_HEAD(runs, run);
STAILQ_HEAD(requests, request);

/* Runs for which a program waits come first. */
struct queue {
    struct runs urgent, ahead;
};

/* Why a run is in the cache. Each reason has its own bound. */
enum shelf {
    FETCHED,
    WRITTEN,
    SPENT,
    SHELVES
};

struct run {
    struct range at; /* whole blocks */
    enum {
        PENDING,
        READY,
        FAILED
    } state;
    char *data; /* READY */
    unsigned users; /* the index, parts of requests, views of Python */
    bool is_indexed;
    LIST_ENTRY(run) in_bucket;
    TAILQ_ENTRY(run) in_list; /* PENDING: in ``queue``, unless a worker has it. READY and indexed: on its shelf */

    struct queue *queue;
    SLIST_HEAD(, part) waiters;
    uint32_t target;
    unsigned attempts;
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
};

struct part {
    struct run *run;
    struct request *request;
    SLIST_ENTRY(part) in_run;
    uint32_t range; /* which of the request's */
    uint32_t offset, length; /* in the run */
};

struct request {
    engine_answer answer; /* NULL: Python takes it from ``finished`` */
    void *context;
    STAILQ_ENTRY(request) in_list;
    size_t ranges, bytes, count, pending;
    struct part parts[];
};

/* A connection. Only Python's thread makes and frees one. */
struct link {
    struct stream *stream;
    struct server *server;
    void *owner; /* Python's part of it */
    enum {
        IDLE,
        BUSY,
        DEAD
    } state;
    int failure; /* DEAD: an errno; 0 if it was merely unused */
    uint64_t last_request;
    int64_t used_ms;
    LIST_ENTRY(link) in_engine, in_server;
};

struct server {
    uint32_t number;
    struct queue queue;
    LIST_HEAD(, link) idle;
    unsigned links; /* idle and busy */
    enum {
        SETTLED,
        WANTS_LINK,
        DIALLING
    } dial;
    int64_t avoid_until_ms, no_dial_until_ms;
    bool is_listed;
    TAILQ_ENTRY(server) in_wanted;
};

struct target {
    uint32_t id;
    struct server *server;
    int64_t remote_until_ms; /* its segments are not read here before that */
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
    uint32_t target, hashes_offset, data_offset, hashes_bytes;
    unsigned char *hashes; /* owned; NULL: not read yet */
};

struct worker {
    struct engine *engine;
    sem_t wake;
    struct run *on_disk; /* what it reads from a local disk; NULL again if that took too long */
    int64_t since_ms;
};

/* COUNTERS of fs/engine/interface.py names them. */
enum counter {
    GETS,
    JOINED_CHUNKS,
    LOCAL_READS,
    LOCAL_MISSES,
    FETCHED_BYTES,
    NODE_CACHE_BYTES,
    COUNTERS
};

struct engine {
    struct engine_api api; /* first, so that a pointer to it is one to the engine */
    pthread_mutex_t lock;
    pthread_cond_t link_returned;
    LIST_ENTRY(engine) in_process;
    unsigned users; /* Python's object, and the workers */
    bool is_closed;
    int wake; /* an eventfd of Python's */
    bool has_woken;
    int timeout_ms;
    uint64_t counters[COUNTERS];

    LIST_HEAD(bucket, run) *index;
    size_t index_mask;
    struct {
        struct runs runs; /* the least recently used first */
        size_t bytes, bytes_max;
    } shelves[SHELVES];
    size_t pending_bytes;
    size_t unit_bytes; /* a read fetches whole ones: blocks, or more */
    uint64_t uses;
    void *spares[SIZE_CLASSES];
    size_t spare_bytes;
    struct requests answerable, finished;

    uint64_t salt;
    struct target *targets; /* those that are up, by rising id */
    size_t targets_count;
    uint32_t *groups, *group_at; /* see routes_set_map() */
    struct server **servers;
    size_t servers_count;
    TAILQ_HEAD(, server) wanted; /* every server with queued runs, and some without */
    LIST_HEAD(, link) links;

    struct {
        char directory[128]; /* empty: there is none */
        bool is_direct;
        int64_t no_fills_until_ms, avoid_until_ms;
    } node_cache;
    struct queue unlocated, disks;
    struct location *locations;
    struct segment segments[SEGMENTS_MAX];

    struct worker workers[WORKERS_MAX], *idle[WORKERS_MAX];
    unsigned workers_count, idle_count, working, working_max;
    bool disks_turn; /* local disks and servers alternate */
    unsigned hanging; /* on a disk; these do not count as working */
    bool is_waking; /* a worker was woken and has not run yet */
};

static inline size_t round_up(size_t bytes, size_t unit)
{
    return (bytes + unit - 1) / unit * unit;
}

static inline size_t smaller(size_t one, size_t other)
{
    return one < other ? one : other;
}

/* --- buffers.c --- */

/* The memory that a buffer of this size takes: whole pages. */
size_t buffer_capacity(size_t size);
/* Page-aligned. NULL: there is no memory. */
char *buffer_take(struct engine *engine, size_t size);
void buffer_return(struct engine *engine, char *buffer, size_t size);
void buffers_free(struct engine *engine);

/* --- cache.c --- */

/* The run with this byte of the chunk, pending or ready; NULL if there is none. */
struct run *cache_find(struct engine *engine, const struct range *of, size_t offset);
/* A pending run from ``offset`` to the range's end, in whole units as far as other runs allow. NULL: there is no
 * memory. */
struct run *cache_add(struct engine *engine, const struct range *of, size_t offset, size_t unit);
/* Ends a pending run that is in no queue: with its verified bytes, or with NULL. */
void cache_fill(struct engine *engine, struct run *run, char *data, enum shelf shelf);
/* The run was used, and a program has got so many of its bytes. */
void cache_use(struct engine *engine, struct run *run, size_t read_bytes);
void cache_keep_neighbours(struct engine *engine, size_t bytes);
void cache_clear(struct engine *engine);
void run_release(struct engine *engine, struct run *run);

/* --- requests.c --- */

bool range_is_valid(const struct range *range);
/* NULL: there is no memory. A range that only Python can read has no parts, or not all. With ``pending`` 0 it is in no
 * list. */
struct request *request_begin(struct engine *engine, const struct range *ranges, size_t count);
void request_part_ended(struct engine *engine, struct request *request);
/* Calls its ``answer``, without the lock meanwhile, and frees it. */
void request_answer(struct engine *engine, struct request *request);
void request_free(struct engine *engine, struct request *request);
/* Of api.h; these take the lock. */
bool engine_read(struct engine_api *api, const struct range *ranges, size_t count, engine_answer answer, void *context);
void engine_prefetch(struct engine_api *api, const struct range *ranges, size_t count);

/* --- routes.c --- */

void queue_init(struct queue *queue);
struct run *queue_first(struct queue *queue);
void queue_add(struct queue *queue, struct run *run);
void queue_remove(struct run *run);
/* Routes the runs of this target (0: of all) again. */
void queue_reroute(struct engine *engine, struct queue *queue, uint32_t target);
/* ``targets``: pairs of id and number of the server, by rising id. ``groups``: for each its id, its length, and its
 * targets. False: they are malformed, or there is no memory. */
bool routes_set_map(struct engine *engine, const uint32_t *targets, size_t pairs, const uint32_t *groups, size_t words);
struct target *routes_target(struct engine *engine, uint32_t id);
/* Whether the engine has a copy to try. */
bool routes_reach(struct engine *engine, const struct range *range);
/* Queues a pending run, or ends it if no copy is left. */
void route(struct engine *engine, struct run *run);
/* A server with queued runs and an idle link, or NULL. Asks Python for the links that are missing. */
struct server *server_with_work(struct engine *engine);
void server_avoid(struct engine *engine, struct server *server, int64_t ms);
void link_make_idle(struct link *link);
void link_end(struct engine *engine, struct link *link, int failure);

/* --- remote.c, local.c, node_cache.c: each fetches the next runs of a queue, without the lock meanwhile --- */

void remote_fetch(struct engine *engine, struct server *server);
void node_cache_fetch(struct engine *engine, struct worker *worker);
void local_fetch(struct engine *engine, struct worker *worker);
bool local_has(struct engine *engine, const struct run *run);
void local_set_location(struct engine *engine, const struct location *location);
void local_add_segment(struct engine *engine, uint64_t key, int fd);
void local_recall_segments(struct engine *engine);
/* Takes runs away from workers that have waited so long for a disk. Returns how many. */
unsigned local_give_up(struct engine *engine, int64_t waited_ms);

/* --- workers.c --- */

/* Without the lock. NULL: there is no memory. */
struct engine *engine_new(size_t cache_bytes, size_t spent_bytes_max, unsigned threads, int timeout_ms, int wake);
void engine_lock(struct engine *engine);
/* Also wakes a worker if there is work. */
void engine_unlock(struct engine *engine);
/* False: the process may have no thread. */
bool engine_has_worker(struct engine *engine);
void engine_wake_python(struct engine *engine);
/* Ends all runs and links, and waits for no disk. Afterwards nothing is written to ``wake``. */
void engine_close(struct engine *engine);
/* Unlocks a closed engine, and frees it if this was its last user. */
void engine_leave(struct engine *engine);
