"""Limits on which several parts of the system agree, with their units in their names and their reasons beside them.

A limit that concerns one module is in that module. Assertions at the end check the relations on which the code relies.

Pure.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# --- POSIX -----------------------------------------------------------------------------------------------------------
NAME_BYTES_MAX: Final = 255  # Linux NAME_MAX; also 1 + 8 + 255 fits LMDB's key limit of 511
PATH_BYTES_MAX: Final = 4095  # Linux PATH_MAX without the NUL; the longest target of a symlink
TIME_NS_MIN: Final = -(1 << 31) * 1_000_000_000  # what ext4 can store, 1901 to 2446; times beyond become these
TIME_NS_MAX: Final = 0x3_7FFF_FFFF * 1_000_000_000
LINK_COUNT_MAX: Final = 1_000_000  # EMLINK beyond; the record has a u32; ext4 stops at 65,000
FILE_SIZE_BYTES_MAX: Final = 16 * 1024 * 1024 * MIB  # 16 TiB; EFBIG beyond, as on ext4
SCATTERED_OFFSET: Final = (
    1 << 56
)  # added to the offset in the header of a chunk whose bytes are not adjacent in the file
XATTR_VALUE_BYTES_MAX: Final = 64 * KIB  # Linux XATTR_SIZE_MAX

# --- layout ----------------------------------------------------------------------------------------------------------
BLOCK_BYTES: Final = 64 * KIB  # the unit of checksums: to read one byte, this much is fetched and verified
CHUNK_BYTES_MIN: Final = 64 * KIB
CHUNK_BYTES_MAX: Final = 64 * MIB
CHUNK_BYTES_DEFAULT: Final = 4 * MIB
INLINE_BYTES_MAX: Final = 65_512  # sixteen LMDB pages, without the page header and the record's checksum
INLINE_BYTES_DEFAULT: Final = 20_456  # five LMDB pages; see docs/internals/data_path.md
EXTENTS_PER_COMMIT_MAX: Final = 1024
EXTENTS_PER_FILE_MAX: Final = 1 << 22  # 16 TiB of default chunks; EFBIG beyond, as on XFS
CREATE_EXTENTS_MAX: Final = 64  # with which a file may be created; a file of 1 MiB in the smallest chunks has 16
CLONE_EXTENTS_MAX: Final = 1_024  # made by one command; fewer from cluster version 14 on (mds/store/bounds.py)
MERGED_EXTENTS_MAX: Final = 256  # merged by one command; with the hashes of 32 fragments each they take 150 KiB
MERGED_BYTES_MAX: Final = 1 << 20  # neighbouring inline extents are merged into one of at most this size
CLONE_INLINE_BYTES_MAX: Final = 256 * KIB  # of inline extents, copied by one command
REPLICAS_MAX: Final = 8  # of a chunk
FRAGMENTS_MAX: Final = 32  # of a chunk, data and parity; each of its extents has a hash for each

# --- wire ------------------------------------------------------------------------------------------------------------
CONTROL_BYTES_MAX: Final = 1 * MIB  # the msgpack part of a frame
PAYLOAD_BYTES_MAX: Final = CHUNK_BYTES_MAX + BLOCK_BYTES  # the raw part of a frame
HELLO_BYTES_MAX: Final = 4 * KIB  # all that a peer may send before its hello is accepted
ADDRESSES_MAX: Final = 8  # of one machine
NETWORK_PATHS_MAX: Final = 16  # pairs of ports that a client uses to one server
CONNECTIONS_MAX: Final = 4_096  # servers that a process calls; and the clients that even a small server takes
CREDITS_DEFAULT: Final = 256  # requests in flight per connection
CREDITS_MAX: Final = 65_535
PAYLOAD_IN_FLIGHT_BYTES_MAX: Final = 256 * MIB  # request payloads that a listener holds; more with many disks
ERROR_TEXT_BYTES_MAX: Final = 512
PAGE_BYTES: Final = 4 * KIB  # of memory; the largest alignment that a disk needs for direct I/O
ALIGNED_PAYLOAD_BYTES_MIN: Final = 1 * MIB  # a payload from this size on begins at a page boundary
RECEIVE_SCRATCH_BYTES: Final = 96 * KIB  # per connection; one read takes several small frames, or one with a block
# Unsent bytes of a connection. Beyond, notifications wait; if these are answers, the peer's requests wait, too.
SEND_QUEUED_BYTES_MAX: Final = 8 * MIB
STALL_TIMEOUT_MS: Final = 30_000  # if no byte moves for this long inside a frame, the connection is closed
DIAL_TIMEOUT_MS: Final = 5_000  # for each of connect, TLS handshake and hello
REDIAL_MS_MAX: Final = 2_000  # a peer that has returned is found within this time
RDMA_CREDITS: Final = 32  # messages under way in one direction: receives posted for one peer
RDMA_CREDITS_KEPT: Final = 4  # of these, for messages that only return credits and slots
RDMA_MESSAGE_BYTES: Final = 4 * KIB  # a receive buffer: the header and the message's inline bytes
RDMA_BULK_SLOTS: Final = 8  # per direction; 2 MiB under way fill 100 Gbit/s at a round trip of 160 us
RDMA_BULK_SLOT_BYTES: Final = 256 * KIB
RDMA_SIGNAL_EVERY: Final = 8  # sends per signalled completion
LINKS_REPORTED_MAX: Final = 1_000  # connections in one answer; the name and reason of each take 600 bytes at most
LINK_REASON_CHARS_MAX: Final = 200
LISTEN_BACKLOG: Final = 4_096  # all clients come at once to a new leader; Linux allows net.core.somaxconn
REQUEST_TIMEOUT_MS_DEFAULT: Final = 10_000  # without progress
REQUEST_TIMEOUT_MS_MAX: Final = 600_000

# --- metadata service ------------------------------------------------------------------------------------------------
ENTRY_BYTES_MAX: Final = 512 * KIB  # one Raft entry; pysyncobj's fragmentation starts above its 1 MiB batch size
ENTRY_COMMANDS_MAX: Final = 1024  # of one request
ENTRY_ITEMS_MAX: Final = 256  # names, inodes, extents or chunks that one entry changes (`mds/ops/work.py`)
COMMAND_ITEMS_MAX: Final = 256  # as STEP_ITEMS_MAX, where a client has to ask again for the rest
STEP_ITEMS_MAX: Final = 128  # of one command whose work can be continued; a part of the log's format
CHECKPOINT_LOG_BYTES: Final = 128 * MIB  # of new log; then the store makes a checkpoint, however recent the last one is
LOG_BYTES_MAX: Final = 512 * MIB  # entries in memory: two checkpoints of the store (256 MiB); Overloaded beyond
LOG_BEHIND_BYTES_MAX: Final = 64 * MIB  # log kept for members that are behind; a member further behind needs a snapshot
APPEND_BYTES_MAX: Final = 1 * MIB  # entries in one message to a follower
APPEND_ENTRIES_MAX: Final = 1024  # likewise
APPEND_IN_FLIGHT_BYTES_MAX: Final = 8 * MIB  # likewise; 1 GiB/s at a round trip of 8 ms, which includes both syncs
NODE_MAX: Final = 255  # the highest number of a metadata node; no number is used twice
SNAPSHOT_CHUNK_BYTES: Final = 1 * MIB  # one part of a snapshot: 8 ms on a link of 1 Gbit/s
SNAPSHOT_LEASE_MS: Final = 60_000  # a snapshot is removed if its follower requests no part of it for this long
LOST_FOUND: Final = b"lost+found"  # in the root directory; fsck repair links inodes without a name here
TRASH_LIST_MAX: Final = 1_000  # entries listed or purged by one request
TRASH_DEPTH_MAX: Final = 256  # directories that are followed above a removed file; a part of the log's format
DELETION_DELAY_MS: Final = 86_400_000  # how long garbage is kept beyond the mass-deletion limit
DELAY_YIELDS_PERCENT: Final = 85  # when a target is this full, garbage that nothing protects is deleted sooner
TRASH_YIELDS_PERCENT: Final = 95  # when a pool is this full, protected garbage and the trash yield
TRASH_YIELDED_PERCENT: Final = 93  # the purge ends here
REPAIR_ROWS_MAX: Final = 10_000  # rows changed or compared by one repair, before cluster version 14
PLANS_MAX: Final = 200  # findings in one request for repair plans
PATHS_MAX: Final = 10_000  # inodes in one request for paths
INSPECTIONS_MAX: Final = 4  # checks and repair plans at one time; each is a process of its own beside the service
INSPECTION_LEASE_MS: Final = 60_000  # an inspection is ended if no client reads from it for this long
DUMP_PIECE_BYTES: Final = 1 * MIB  # of a metadata dump, in one reply
BACKUP_INTERVAL_MS_DEFAULT: Final = 3_600_000
BACKUPS_KEPT_DEFAULT: Final = 24
SNAPSHOT_RETRY_MS: Final = 2_000  # pause after fetching a snapshot has failed
SNAPSHOT_HELD_BYTES_MAX: Final = 256 * MIB  # log kept for followers that fetch one; beyond, they start again
PEER_QUEUE_MAX: Final = 256  # messages to one member that wait for a sync of the log; more are dropped
COMMAND_OVERHEAD_BYTES: Final = 64  # session, slot, sequence, number and array headers of one command in an entry
COMMAND_BYTES_MAX: Final = 256 * KIB  # of one operation; 1024 extents with two receipts each take about 120 KiB
PROPOSALS_QUEUED_MAX: Final = 16_384  # operations that wait for an entry; Overloaded beyond
OUTCOME_BYTES_MAX: Final = 64 * KIB  # the recorded answer of one operation
CHANGES_TOGETHER_MAX: Final = 64  # of one client, in one batch; far below SLOTS_PER_SESSION
# No step is tried once the outcomes are larger. The rest is room for one more inode, and for the lists of numbers.
STEP_OUTCOMES_BYTES_MAX: Final = OUTCOME_BYTES_MAX // 2
STEP_COMMANDS_MAX: Final = 3  # STEPS of one client in one request; each has a slot of its own
SLOTS_PER_SESSION: Final = 256  # mutations that one session may have in flight; each slot keeps one recorded answer
SESSION_TTL_MS: Final = 20_000
COURTESY_MS_DEFAULT: Final = 3_600_000  # a silent session keeps what no other client needs for this long
SESSION_RENEWALS_PER_TTL: Final = 10  # so a cut of 15 s leaves 3 s to connect again
LEASE_TTLS: Final = 0.8  # of the TTL: a client relies on its leases for this long after it sent its last renewal
CONTENDED_CHANGES_MAX: Final = 32  # of one session in a row; then a contended inode is leased again
CONTENDED_READS_MAX: Final = 256  # of one session without a change between; likewise
TIME_STEP_NS: Final = 1_000  # the least change of a directory's times: a float of seconds has steps of 238 ns
EXACT_STAT_MS: Final = 500  # a stat of a shared directory waits this long for a commit, and then shows what is stored
LEASES_PER_SESSION_MAX: Final = 131_072  # on inodes, and as many on directories: about 20 MB of the leader's memory
RECALL_TIMEOUT_TTLS: Final = 0.4  # of the TTL: a session that renews for this long and does not acknowledge is fenced
WRITE_BACK_TTLS: Final = 0.2  # of the TTL: a client that is still committing recalled data reports its progress
WRITE_BACK_ATTEMPT_TTLS: Final = 0.3  # of the TTL: an unanswered request to write back is repeated after this
WRITE_BACK_STALL_TTLS: Final = 3  # a session whose write-back makes no progress for so many TTLs is fenced
LOCK_WAITS_PER_SESSION_MAX: Final = CREDITS_DEFAULT // 2  # at the leader; further requests wait in their client
LOCK_PARK_MS: Final = 8_000  # a lock request waits at the leader for this long: less than the client's timeout of 10 s
READS_NOTED_MAX: Final = 256  # access times in one request; applying them takes 6 ms
CHUNK_RANGE_MAX: Final = 65_536  # chunk numbers reserved by one request
LEASED_ENTRIES_MAX: Final = 20_000  # a mount wants the write lease of a larger directory only if it knows all names
NEW_FILES_MAX: Final = 1_024  # pending creates of one mount
CLAIMS_MAX: Final = 2 * NEW_FILES_MAX  # names that one mount has claimed in shared directories
RANGES_PER_SESSION_MAX: Final = (
    4_096  # write leases on byte ranges, of all files; beyond, a mount commits and begins again
)
RANGE_AHEAD_BYTES_MAX: Final = 64 * MIB  # that such a lease reaches beyond the write which has requested it
STEP_LINKS_MAX: Final = 64  # names that steps may give a file; a full metadata store still takes them
RECALLED_ENTRIES_MAX: Final = 128  # listing so many again costs another mount about as much as one recall
RANGE_REPEATS_MAX: Final = 256  # further ranges at a constant stride that one request gets
NEW_FILE_MS: Final = 1_000  # a new file that is still open is committed after this time
CLOSED_BYTES_MAX: Final = MIB  # a larger new file is committed before its close returns
CLOSE_MS: Final = 10  # new files that are closed within this time are committed together
INODE_RANGE_MAX: Final = 4_096  # inode numbers reserved by one request
INODE_RANGES_KEPT: Final = 2  # of a session: the one in use, and the one before, whose files may not be committed yet
LOSSES_OF_USER_MAX: Final = 10_000  # the lost changes of one user that a mount logs at once, and lists
LOSSES_BYTES_MAX: Final = 12 * MIB  # the memory for those of all users
READDIR_ENTRIES_MAX: Final = 1_000
READDIR_NAMES_MAX: Final = 16_384  # in a page without attributes
FETCH_BATCH_MAX: Final = 256  # files in one FETCH_FILES; large inline files take more than one answer
FETCH_EXTENTS_MAX: Final = 4  # of one file among others in that answer
CONTENT_EXTENTS_MAX: Final = 255  # of a file that is looked up or fetched alone; as many as a mount of 0.9.0 loads
LISTING_BYTES_MAX: Final = 768 * KIB  # a page of a listing ends here, so that it fits CONTROL_BYTES_MAX
HEARTBEAT_MS: Final = 1_000
HEARTBEAT_MS_MAX: Final = 2_000  # that the leader of a large cluster may ask for
TARGET_DOWN_MS: Final = 6_000  # six missed heartbeats, or three in a large cluster
ORDERS_PER_HEARTBEAT_MAX: Final = 1_000
# The mass-deletion limit: if more than this share of all chunks, and more than this many, become garbage at once, that
# is probably a mistake.
BRAKE_PERCENT_DEFAULT: Final = 5
INVENTORY_PER_HEARTBEAT_MAX: Final = 1_000  # chunks in one heartbeat, while nothing is missing
INVENTORY_HURRIED_MAX: Final = 8_000  # while it is unknown what a target lacks: a million chunks in two minutes
COPY_RETRY_MS_MAX: Final = 60_000
BACKGROUND_PERCENT_DEFAULT: Final = 20  # of the leader's thread
REPAIR_BYTES_PER_S_DEFAULT: Final = 64 * MIB  # from or to a target that clients use: half of a hard disk
TARGET_OUT_MS_DEFAULT: Final = 600_000  # a target that is down for this long is replaced; longer than a reboot
BACK_IN_MS_MAX: Final = 7 * 86_400_000  # for so long at most an operator can put that off
BAD_REPLICAS_MAX: Final = 1_000  # in one report of a client
SCRUB_PERIOD_MS_DEFAULT: Final = 14 * 24 * 3_600_000
SCRUB_BYTES_PER_S_DEFAULT: Final = 32 * MIB  # of one target; enough for 38 TiB in 14 days
STORE_BYTES_MAX_DEFAULT: Final = 1024 * 1024 * MIB  # of metadata on one node; only address space until it is used
STORE_FULL_PERCENT: Final = 90  # beyond, nothing is done that makes the store larger; removing needs the rest
DISK_RESERVE_BYTES: Final = 512 * MIB  # free space on the metadata disk; with less, the store counts as full
DISK_RESERVE_SHARE: Final = 10  # on a small disk the reserve is only a tenth of it
SATURATED_PERCENT: Final = 85  # of the time; a main thread that is busy for longer is reported
GARBAGE_GRACE_MS_DEFAULT: Final = 900_000  # more than 2 session TTLs: readers with an old extent map find their chunks

# --- chunkserver -----------------------------------------------------------------------------------------------------
STATFS_ABOVE_MAX: Final = 64  # uncommitted directories that a STATFS names
RESERVE_PARTS: Final = 1_000_000  # in half of a pool's reserves: the unit of extra shares
FUSE_TIMEOUT_S_MAX: Final = 65_535  # the longest request timeout that a reply to INIT can ask for
TARGET_FULL_PERCENT: Final = 98  # PUT is refused beyond; the rest is for the reserve, deletions and the index
QUOTA_CREDIT_BYTES: Final = 128 * MIB  # that one client may have uncommitted where a quota lacks ample room
LARGE_CREDIT_BYTES_MAX: Final = 8192 * MIB  # and where it has; changes only with the version of log entries
TARGETS_PER_SERVER_MAX: Final = 64
TARGET_ID_MAX: Final = (1 << 32) - 1  # the highest number of a target; no number is used twice
TARGET_PATH_BYTES_MAX: Final = 1024  # of a directory that is added while its server runs
CHUNK_LIST_MAX: Final = 10_000  # ids in one LIST or VERIFY message
DISK_CALL_MS_MAX: Final = 30_000  # of one call; longer than under load, shorter than a controller's retries
DISK_STALL_MS: Final = 1_000  # work for other disks does not wait for one with a longer call
DISK_SHED_MS: Final = 5_000  # a disk with a longer call holds STALLED_BYTES_MAX at most; half a request's timeout
STALLED_BYTES_MAX: Final = 32 * MIB  # see DISK_SHED_MS; all disks of a server share the memory of its connections
CONDITION_TIMEOUT_MS: Final = 500  # a heartbeat waits for the disks' reports about themselves for this long
OPEN_TIMEOUT_MS: Final = 5_000  # a start waits this long for slow targets, so that the others do not count as down
RECORD_ALIGN_BYTES: Final = 4 * KIB  # a filesystem block: the unit that a punched hole frees
DIRECT_BYTES_MIN: Final = 1 * MIB  # written with O_DIRECT from this size on: a disk's latency is small beside it
FORWARDED_BYTES_MAX: Final = 128 * MIB  # that one server forwards at one time; the rest is for its own disks
COPIES_AT_ONCE_MAX: Final = 4  # large chunks, or batches of small ones, that one target fetches at a time

# --- client ----------------------------------------------------------------------------------------------------------
FUSE_IO_BYTES_MAX: Final = 1 * MIB  # max_write and max_read
DIRTY_BYTES_DEFAULT: Final = 256 * MIB  # memory of one mount for data that is not stored yet; writers wait at the limit
DIRTY_BYTES_USUAL_MAX: Final = 8192 * MIB  # up to here that follows the memory of the machine
IMAGE_MEMORY_SHARE: Final = 4  # of the available memory, for frozen data sets; the page cache may need as much again
READ_CACHE_BYTES_DEFAULT: Final = 256 * MIB
READAHEAD_BYTES_MAX: Final = 16 * MIB
READAHEAD_STEP_BYTES: Final = 2 * MIB  # of a long stream: one request, and one huge page
DIRTY_RUN_COST_BYTES: Final = 256  # what a range of dirty bytes takes besides the bytes, as counted in the budget
UNITS_EXTENTS_MAX: Final = 512  # packed into one chunk; at least two such chunks fit one commit
GET_MANY_BYTES_MAX: Final = 2 * MIB  # of one GET_MANY: a reader that needs one of its chunks waits some milliseconds
PUT_MANY_BYTES_MAX: Final = 11 * MIB  # a request costs a chunkserver as much Python as 100 chunks in it
PUT_LARGE_BYTES_MAX: Final = 32 * MIB  # of a PUT_MANY of large chunks, which need no copy there
GET_MANY_CHUNKS_MAX: Final = 256  # likewise; as many as the files of one FETCH_FILES
GET_MANY_CHUNK_BYTES_MAX: Final = 512 * KIB  # fetching larger chunks together gains nothing
FETCH_BYTES_MAX: Final = 1 * MIB  # of one GET of readahead: a reader of one block does not wait for a whole chunk
FLUSHES_IN_FLIGHT_MAX: Final = 16  # files that write-back flushes at one time; far below SLOTS_PER_SESSION
EXTENTS_CACHED_MAX: Final = 1 << 18  # of one file, about 60 MB; a larger map is dropped and fetched by pages
SCAN_CHUNK_BYTES_MAX: Final = READ_CACHE_BYTES_DEFAULT // 2  # likewise, but in chunks, which are in the read cache
READAHEAD_BYTES_MIN: Final = 256 * KIB  # a smaller window is not worth having; two FUSE readahead requests of 128 KiB
COLD_GET_TIMEOUT_MS: Final = 25_000  # longer than a chunkserver asks its object store, so that its reason arrives


def reserve_bytes(capacity_bytes: int) -> int:
    """The part of a target that only promised bytes may use: those whose write has returned (`fs/data/reservation.py`).
    It is a half of what lies beyond TARGET_FULL_PERCENT, and all of that on a small disk, which keeps more back."""
    rest_bytes = capacity_bytes * (100 - TARGET_FULL_PERCENT) // 100
    return max(rest_bytes // 2, min(rest_bytes, 128 * MIB))


def fill_bytes_max(capacity_bytes: int, *, is_promised: bool = False) -> int:
    """Up to where a target of this size takes chunks."""
    return capacity_bytes * TARGET_FULL_PERCENT // 100 + is_promised * reserve_bytes(capacity_bytes)


def capacity_for(fill_bytes: int) -> int:
    """The size of a target that takes so many bytes of ordinary chunks: the inverse of :func:`fill_bytes_max`."""
    return -(-max(0, fill_bytes) * 100 // TARGET_FULL_PERCENT)


assert DIRTY_BYTES_USUAL_MAX <= LARGE_CREDIT_BYTES_MAX  # the first quota takes what mounts have accepted before
assert DISK_STALL_MS < TARGET_DOWN_MS
assert 2 * DISK_SHED_MS <= REQUEST_TIMEOUT_MS_DEFAULT
assert STALLED_BYTES_MAX <= PAYLOAD_IN_FLIGHT_BYTES_MAX // 8
assert CONDITION_TIMEOUT_MS < HEARTBEAT_MS <= HEARTBEAT_MS_MAX <= TARGET_DOWN_MS // 3
assert OPEN_TIMEOUT_MS < TARGET_DOWN_MS
assert ALIGNED_PAYLOAD_BYTES_MIN <= DIRECT_BYTES_MIN
assert RECORD_ALIGN_BYTES % PAGE_BYTES == 0
assert HELLO_BYTES_MAX < RECEIVE_SCRATCH_BYTES // 2 < CONTROL_BYTES_MAX
assert CREDITS_DEFAULT <= CREDITS_MAX
assert RDMA_BULK_SLOTS + RDMA_CREDITS_KEPT < RDMA_CREDITS
assert RDMA_SIGNAL_EVERY < RDMA_CREDITS
assert BLOCK_BYTES <= CHUNK_BYTES_MIN <= CHUNK_BYTES_DEFAULT <= CHUNK_BYTES_MAX
assert GET_MANY_CHUNK_BYTES_MAX <= GET_MANY_BYTES_MAX <= PUT_MANY_BYTES_MAX <= PUT_LARGE_BYTES_MAX <= PAYLOAD_BYTES_MAX
assert CHUNK_BYTES_MAX <= PAYLOAD_BYTES_MAX <= PAYLOAD_IN_FLIGHT_BYTES_MAX
assert FORWARDED_BYTES_MAX + CHUNK_BYTES_MAX <= PAYLOAD_IN_FLIGHT_BYTES_MAX  # or servers could wait for each other
assert INLINE_BYTES_DEFAULT <= INLINE_BYTES_MAX < COMMAND_BYTES_MAX <= ENTRY_BYTES_MAX < CONTROL_BYTES_MAX
assert ENTRY_BYTES_MAX < APPEND_BYTES_MAX <= APPEND_IN_FLIGHT_BYTES_MAX < LOG_BEHIND_BYTES_MAX < LOG_BYTES_MAX
assert 2 * CHECKPOINT_LOG_BYTES < LOG_BYTES_MAX  # the log can grow by as much again during a checkpoint
assert LOG_BEHIND_BYTES_MAX < SNAPSHOT_HELD_BYTES_MAX < LOG_BYTES_MAX
assert XATTR_VALUE_BYTES_MAX < COMMAND_BYTES_MAX
assert TRASH_YIELDED_PERCENT < TRASH_YIELDS_PERCENT < TARGET_FULL_PERCENT  # purging frees space only after a grace
assert STEP_COMMANDS_MAX * COMMAND_BYTES_MAX < CONTROL_BYTES_MAX
assert OUTCOME_BYTES_MAX < CONTROL_BYTES_MAX
assert WRITE_BACK_TTLS < WRITE_BACK_ATTEMPT_TTLS < RECALL_TIMEOUT_TTLS < LEASE_TTLS < 1
assert GARBAGE_GRACE_MS_DEFAULT > 2 * SESSION_TTL_MS
assert MERGED_EXTENTS_MAX <= COMMAND_ITEMS_MAX
assert 2 * UNITS_EXTENTS_MAX <= EXTENTS_PER_COMMIT_MAX
assert BLOCK_BYTES <= READAHEAD_BYTES_MIN <= READAHEAD_BYTES_MAX < READ_CACHE_BYTES_DEFAULT
