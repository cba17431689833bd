/*
 * The functions of the engine, by file. A file calls only those above it. They need the engine's lock unless they say
 * otherwise.
 */
#pragma once

#include "state.h"

/* --- queues.c --- */

void queue_init(struct queue *queue);
struct run *queue_first(struct queue *queue);
void queue_add(struct queue *queue, struct run *run);
void queue_add_first(struct queue *queue, struct run *run);
void queue_remove(struct run *run);

/* --- cache.c --- */

/* The run with this byte of the chunk, pending or ready; NULL if there is none. */
struct run *cache_find(struct engine *engine, const struct range *of, size_t offset);
/* A pending run from ``offset`` to the range's end, in whole units as far as other runs allow. NULL: there is no
 * memory. */
struct run *cache_add(struct engine *engine, const struct range *of, size_t offset, size_t unit);
/* As cache_add(), but with no byte outside of the range. Unless those are whole blocks, it stays out of the index. */
struct run *cache_add_exact(struct engine *engine, const struct range *of, size_t offset);
/* As cache_add() for whole blocks, but the run belongs at ``place`` in the sink, and stays out of the index. */
struct run *cache_add_in_place(struct engine *engine, const struct range *of, struct sink *sink, char *place);
/* Ends a pending run that is in no queue: with its verified bytes, or with NULL. */
void cache_fill(struct engine *engine, struct run *run, char *data, enum shelf shelf);
/* Marks the run as just used. A program has got ``read_bytes`` of it; with 0 it is about to be read. */
void cache_use(struct engine *engine, struct run *run, size_t read_bytes);
size_t cache_used_bytes(const struct engine *engine);
/* Evicts runs until the cache uses at most ``bytes_max``. */
void cache_shrink(struct engine *engine, size_t bytes_max);
/* Lets the cache hold so much for a while. */
void cache_widen(struct engine *engine, size_t bytes);
/* Lets the cache grow for a while, if reading ahead in chunks like this one needs a wider window. */
void cache_widen_for(struct engine *engine, const struct range *ahead);
/* Bounds that growth, and ends it if its time is over. */
void cache_limit_extra(struct engine *engine, size_t bytes_max);
void run_retain(struct engine *engine, struct run *run);
void run_release(struct engine *engine, struct run *run);

/* --- hash_lists.c --- */

/* Copies the hashes of a run's blocks. False: they are not known. */
bool hash_lists_get(struct engine *engine, const struct range *of, unsigned char *hashes);
/* Copies the hashes of all blocks of the chunk. False: they are not known. */
bool hash_lists_get_all(struct engine *engine, const struct range *of, unsigned char *hashes);
/* The range was read with these verified hashes of its whole chunk. */
void hash_lists_add(struct engine *engine, const struct range *of, const unsigned char *hashes);
void hash_lists_shrink(struct hash_lists *lists, size_t bytes_max);

/* --- given.c --- */

/* Records that the kernel has asked for this range: for its page cache, unless ``is_direct``. */
void given_note(struct engine *engine, const struct range *range, bool is_direct);
/* Whether the kernel probably has the block with this byte of the chunk. */
bool given_has(struct engine *engine, const struct range *of, size_t offset);

/* --- misses.c --- */

/* Counts a miss at this byte of the chunk. True: the RUN_BYTES_MAX around it are due. */
bool misses_pay(struct engine *engine, const struct range *of, size_t offset, size_t cost_bytes);
/* Records what a miss has fetched. */
void misses_note_end(struct engine *engine, const struct range *fetched);
/* Whether the last miss has fetched up to this byte. */
bool misses_ended_at(struct engine *engine, const struct range *of, size_t offset);

/* --- pace.c --- */

/* Brings the server's measurements up to date. */
void pace_update(struct server *server, int64_t now_us);
/* The server owes so many bytes more, or fewer. */
void pace_begin(struct server *server, size_t bytes, int64_t now_us);
void pace_end(struct server *server, size_t bytes, int64_t now_us);
/* A reply of so many bytes had begun after this time. ``was_idle``: the server owed no other. */
void pace_note_wait(struct target *target, size_t bytes, int64_t wait_us, bool was_idle, int64_t now_us);
double pace_us_per_byte(const struct engine *engine, const struct server *server);
/* The bytes that cost as much as a request to this server. They are few if its link is slow. */
size_t pace_request_bytes(const struct server *server);
/* How much later the target's replies begin than those of its server's other targets; 0 unless that is much. */
int64_t pace_disk_lag_us(const struct target *target, int64_t now_us);
/* A server that owes this much is asked for no further readahead. */
size_t pace_window_bytes(const struct engine *engine, const struct server *server);
/* Whether the network limits the server, and neither a processor nor the wait for a disk. */
bool pace_is_of_wire(const struct engine *engine, const struct server *server);
/* Updates all servers, the typical speed, and ``ahead_bytes``. */
void pace_survey(struct engine *engine, int64_t now_us);

/* --- troubles.c --- */

void troubles_note(struct engine *engine, const struct run *run, uint32_t target, bool is_late);
/* NULL: none is remembered. */
const struct trouble *troubles_find(struct engine *engine, const struct range *of, int64_t now_us);
void troubles_forget_error(struct engine *engine, const struct range *of);

/* --- servers.c --- */

/* Adds it if it is new. In Python's thread, without the lock. NULL: there is no memory, or the number is too high. */
struct server *server_numbered(struct engine *engine, uint32_t number);
/* Makes server_with_work() look at it again. */
void server_enlist(struct engine *engine, struct server *server);
/* The queued run to request next, or NULL if there is none or the server's window is full. */
struct run *server_next_run(const struct engine *engine, struct server *server);
/* Whether further requests would have to wait for a fetch that is under way. */
bool server_lacks_links(const struct engine *engine, const struct server *server);
/* The result of server_next_run(), if it should follow the requests on a busy link; otherwise NULL. */
struct run *server_next_in_line(const struct engine *engine, struct server *server);
/* A server with a run to request and an idle link, or NULL. Asks Python for the links that are missing. */
struct server *server_with_work(struct engine *engine);
/* The next server that Python has to dial, or NULL. */
struct server *server_begin_dial(struct engine *engine);
void server_end_dial(struct engine *engine, struct server *server);
/* Takes an idle link of the server that server_with_work() has returned. */
struct link *link_take(struct engine *engine, struct server *server);
void link_make_idle(struct engine *engine, struct link *link);
void link_end(struct engine *engine, struct link *link, int failure);

/* --- map.c --- */

struct target *map_target(const struct map *map, uint32_t id);
/* The same target over its next path, or NULL. */
struct target *map_next_path(const struct map *map, struct target *target);
/* The target over the path that has this queue, else over its first. */
struct target *map_target_at(const struct map *map, uint32_t id, const struct queue *queue);
/* These fill a zeroed map, without the lock. ``pairs``: id and number of the server, by rising id. ``groups``: as in
 * struct map. False: they are malformed, or there is no memory. */
bool map_set_targets(struct engine *engine, struct map *map, const uint32_t *pairs, size_t count);
bool map_set_groups(struct map *map, const uint32_t *groups, size_t words);
/* With the lock: copies what the engine has learnt of the targets of ``before``. */
void map_inherit(struct map *map, const struct map *before);
void map_free(struct map *map);

/* --- locations.c --- */

struct location *locations_find(struct engine *engine, const struct run *run);
/* The segment that has this location. NULL: it is not offered, or ``location`` is NULL. */
struct segment *locations_segment(struct engine *engine, const struct location *location);
bool locations_have(struct engine *engine, const struct run *run);
void locations_set(struct engine *engine, const struct location *location);

/* --- routes.c --- */

/* Whether the engine has a copy to try. */
bool routes_reach(struct engine *engine, const struct range *range);
/* Whether it would be fetched from a server that can send a part of a block. */
bool routes_allow_exact(struct engine *engine, const struct range *range);
/* pace_request_bytes() of the server that it would be fetched from; 0 if there is none. */
size_t routes_request_bytes(struct engine *engine, const struct range *range);
/* The best copy on another server than this, or NULL. */
struct target *routes_other_copy(struct engine *engine, const struct run *run, const struct server *server,
                                 uint32_t except_id, int64_t now_us);
/* Takes a run out of a server's queue, where it waits behind so many bytes, if that is much too slow. */
bool routes_move(struct engine *engine, struct run *run, size_t before_bytes, int64_t now_us);
/* Queues a pending run, or ends it if no copy is left. One that a batch still has is left to that. */
void route(struct engine *engine, struct run *run);
/* Routes the runs of this target (0: of all) again. */
void queue_reroute(struct engine *engine, struct queue *queue, uint32_t target);
void server_avoid(struct engine *engine, struct server *server, int64_t ms);

/* --- hedges.c --- */

/* False: no server was asked since the last call, so none is needed until the engine wakes Python. */
bool hedges_review(struct engine *engine);

/* --- workers.c --- */

void engine_lock(struct engine *engine);
void engine_unlock(struct engine *engine);
bool workers_can_answer(const struct engine *engine);
bool workers_can_fetch(struct engine *engine);
/* Whether a worker is left for reads if one more begins a write, which may hang. */
bool workers_have_other(const struct workers *workers);
bool workers_can_keep(const struct engine *engine);
/* False: the process is at a limit. Without the lock. */
bool workers_open(struct workers *workers);
void workers_close_descriptors(struct workers *workers);
/* Waits without the lock. Returns a link that was watched and has news, or NULL. */
struct link *workers_wait(struct engine *engine, int timeout_ms);
/* Has the idle workers of a closed engine end, and waits until none uses the descriptors. */
void workers_dismiss(struct engine *engine);
/* Starts a worker if none is idle and the process's limits allow it, without the lock meanwhile. */
void workers_reserve(struct engine *engine);
/* The worker begins to read this run from a local disk. Releases the engine's lock. */
void worker_enter_disk(struct worker *worker, struct run *run);
/* Takes the run away from a worker that hangs on a disk. */
void worker_abandon(struct worker *worker);
/* Takes the lock again after that read. False: the run was taken away, and the buffer has been returned. */
bool worker_leave_disk(struct worker *worker, char *buffer, size_t size);

/* --- replies.c: for the thread that has the link --- */

/* Begins the wait for the link's next reply. */
void reply_await(const struct engine *engine, struct link *link);
/* Takes what has come of it, without the lock. 0: it is complete; EAGAIN: not yet; otherwise the link has failed. */
int reply_receive(struct engine *engine, struct link *link);

/* --- remote.c: each does what needs no waiting, without the lock meanwhile --- */

/* Sends the next requests to the server that server_with_work() has returned. */
void remote_request(struct engine *engine, struct server *server);
/* Goes on with a link that workers_wait() has returned. */
void remote_continue(struct engine *engine, struct link *link);
/* Makes a link fail whose server has sent too little for too long. In Python's thread, without the lock. */
void remote_end_if_late(struct link *link, int timeout_ms);

/* --- requests.c --- */

bool range_is_valid(const struct range *range);
/* NULL: there is no memory. A range that only Python can read has no parts, or not all. With ``pending`` 0 it is in no
 * list. ``sink``: for the only range, or NULL. */
struct request *request_begin(struct engine *engine, const struct range *ranges, size_t count, enum purpose purpose,
                              struct sink *sink);
/* Calls its ``answer``, without the lock meanwhile, and frees it. Or fills its sink, and leaves it to Python. */
void request_answer(struct engine *engine, struct request *request);
void request_free(struct engine *engine, struct request *request);
/* Takes the lock. False: only Python can read the range. Otherwise a request with ``context`` will be ``finished``. */
bool engine_fill(struct engine *engine, const struct range *range, struct sink *sink, void *context);
/* As ``read`` of api.h, also FOR_PROGRAM. Takes the lock. */
bool engine_read_for(struct engine *engine, enum purpose purpose, const struct range *ranges, size_t count,
                     const struct range *ahead, engine_answer answer, void *context);
/* These implement ``read`` and ``prefetch`` of api.h. They take the lock. */
bool engine_read(struct engine_api *api, const struct range *ranges, size_t count, const struct range *ahead,
                 bool is_direct, engine_answer answer, void *context);
void engine_make_room(struct engine_api *api, size_t bytes);
void engine_prefetch(struct engine_api *api, const struct range *ranges, size_t count);

/* --- node_cache_files.c: without the lock --- */

/* Where the cache keeps the range's bytes from ``offset`` on. Pure. */
struct place node_cache_place(const struct range *of, size_t offset);
/* A buffer with the verified bytes of the range. NULL: a miss. */
char *node_cache_read(struct engine *engine, const char *directory, const struct range *at, bool is_direct);
/* Writes the file of this part, and uses up ``pieces``. Returns 0 or an errno. ``old_bytes``: the pages that it had. */
int node_cache_write(const char *directory, const struct range *part, struct iovec *pieces, size_t count,
                     size_t *old_bytes);

/* --- node_cache.c --- */

/* Looks for the next run of the disks' queue in the cache, without the lock meanwhile. */
void node_cache_fetch(struct engine *engine, struct worker *worker);
/* Writes the next file that is ready, without the lock meanwhile; or drops it. */
void node_cache_keep(struct engine *engine);
/* Ends a run of ``asked`` with the bytes from the cache server. NULL: it is fetched from a chunkserver. */
void node_cache_answered(struct engine *engine, size_t slot, char *data);
/* For a closed engine: ends the runs that wait for the cache server. */
void node_cache_end_misses(struct engine *engine);
/* For a closed engine whose runs have ended. */
void node_cache_drop_keeps(struct engine *engine);

/* --- local.c --- */

/* Fetches the next run of the disks' queue, without the lock meanwhile. */
void local_fetch(struct engine *engine, struct worker *worker);
/* Takes the lock. */
void local_add_segment(struct engine *engine, uint64_t key, int fd);
void local_recall_segments(struct engine *engine);
/* Takes runs away from workers that have waited so long for a disk. Returns how many. */
unsigned local_give_up(struct engine *engine, int64_t waited_ms);

/* --- engine.c: without the lock --- */

/* Returns NULL and sets errno if it fails. */
struct engine *engine_new(size_t cache_bytes, size_t spent_bytes_max, unsigned threads, unsigned cores, int timeout_ms,
                          int wake);
void engine_keep_neighbours(struct engine *engine, size_t bytes);
void engine_clear(struct engine *engine);
/* Ends all runs and links, and waits for no disk. Afterwards nothing is written to ``wake``. */
void engine_close(struct engine *engine);
/* With the lock: unlocks a closed engine, and frees it if this was its last user. */
void engine_leave(struct engine *engine);
