"""The configuration file: its keys, their defaults, and the messages for mistakes.

TOML, with one table for each part of the system. Every process reads the tables that it needs, so that one file can be
copied to all machines. A flag on the command line wins over the file, and the file over the default here.

A mistake is a ``UserError`` of one line: its path in the file, and what to write instead.

Knows nothing of the servers: each service takes its table.
"""

import difflib
import json
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, inspect

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.base.host_names import check_address
from shoalfs.base.limits import (
    ADDRESSES_MAX,
    BACKGROUND_PERCENT_DEFAULT,
    BACKUP_INTERVAL_MS_DEFAULT,
    BACKUPS_KEPT_DEFAULT,
    BLOCK_BYTES,
    CHUNK_BYTES_DEFAULT,
    CHUNK_BYTES_MAX,
    CHUNK_BYTES_MIN,
    COURTESY_MS_DEFAULT,
    DISK_CALL_MS_MAX,
    GARBAGE_GRACE_MS_DEFAULT,
    INLINE_BYTES_DEFAULT,
    INLINE_BYTES_MAX,
    MIB,
    READ_CACHE_BYTES_DEFAULT,
    SCRUB_BYTES_PER_S_DEFAULT,
    SCRUB_PERIOD_MS_DEFAULT,
    SESSION_TTL_MS,
    STORE_BYTES_MAX_DEFAULT,
    TARGET_OUT_MS_DEFAULT,
    TARGETS_PER_SERVER_MAX,
)
from shoalfs.base.user_files import read_text
from shoalfs.process import filesystem_config, toml_limits
from shoalfs.process.config_values import UNIX_PATH_BYTES_MAX as UNIX_PATH_BYTES_MAX
from shoalfs.process.config_values import Address as Address
from shoalfs.process.config_values import ByteSize as ByteSize
from shoalfs.process.config_values import HostPort as HostPort
from shoalfs.process.machine_files import MachineFiles
from shoalfs.transport.rdma.port_table import TIMEOUT_DEFAULT, Fabric

if TYPE_CHECKING:
    from shoalfs.transport.carriers.tls import TlsPaths

STORE_BYTES_MAX_MIN: Final = 64 * MIB
MOUNT_MEMORY_BYTES_MIN: Final = 256 * MIB

_CLUSTER_ID: Final = re.compile("[0-9A-Fa-f]{32}")


class _Table(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of the tables in the file."""


class ClusterTable(_Table, frozen=True, kw_only=True):
    """The cluster that this machine belongs to."""

    id: str = ""
    """The cluster id: 32 hexadecimal digits, as `shoal status` prints them. Processes of other clusters are refused.
    Empty: accept any cluster."""
    name: str = "shoal"
    """A descriptive name. No process uses it."""
    directory: str = ""
    """Directory in which a joined machine keeps its keys and the addresses of the metadata nodes; `shoal cluster` sets
    it. If it is set, processes renew their certificate, and `mount.mds` and `chunkserver.mds` can be omitted."""
    filesystem: str = ""
    """Name of the filesystem, if it is not the cluster's first. It follows from `--filesystem`: do not set it."""

    def __post_init__(self) -> None:
        if self.id and not _CLUSTER_ID.fullmatch(self.id):
            raise ValueError(f"id: expected 32 hex digits, got {self.id!r}")

    @property
    def id_bytes(self) -> bytes:
        return bytes.fromhex(self.id)

    @property
    def files(self) -> MachineFiles | None:
        """Return the files of a machine that has joined, or None if this one was set up by hand."""
        return MachineFiles(self.directory) if self.directory else None


class MdsTable(_Table, frozen=True, kw_only=True):
    """A metadata node."""

    node: Annotated[int, Meta(ge=1, le=255)] = 1
    """Number of this node in `peers`. A node that joined an existing group keeps the number that it was assigned."""
    listen: Address = Address("tcp:127.0.0.1:7400")
    """Address on which this node listens."""
    peers: dict[int, Address] = {}
    """The initial members of the metadata group by number, including this node: `{ 1 = "tcp:a:7400", ... }`. Must be
    the same on all of them. Empty: the node forms a group of one."""
    data_dir: str = "/var/lib/shoalfs/mds"
    """Directory for the metadata store and the Raft log."""
    store_bytes_max: ByteSize = ByteSize(STORE_BYTES_MAX_DEFAULT)
    """Maximum size of the metadata store. Once it is 90 % full, nothing new can be created. Must be the same on all
    nodes."""
    replicas: Annotated[int, Meta(ge=1, le=8)] | None = None
    """Copies of each chunk in the pool `default`. A new cluster needs it. `shoal up` and `shoal cluster init` write 2
    unless they get `--replicas`, and `shoal up` writes 1 if it starts a single chunkserver."""
    min_ack: Annotated[int, Meta(ge=0, le=8)] = 0
    """Copies that must be stored before a write is committed. 0: half of `replicas`, rounded up."""
    chunk_bytes: ByteSize = ByteSize(CHUNK_BYTES_DEFAULT)
    """Chunk size of a new file: 64KiB to 64MiB, a multiple of 64KiB. A directory can override it. Chunks of 4MiB
    [grow](../internals/data_path.md#growing-chunks) in large files; any other size is a maximum."""
    inline_bytes: ByteSize = ByteSize(INLINE_BYTES_DEFAULT)
    """Files up to this size (at most 65512) are stored inline, in the metadata. So are appends up to this size, until
    they are merged into chunks. A directory can override it."""
    garbage_grace_ms: Annotated[int, Meta(ge=2 * SESSION_TTL_MS)] = GARBAGE_GRACE_MS_DEFAULT
    """How long an unreferenced chunk is kept before it is deleted. The delay protects clients that still read the
    chunk, and commits that are retried after a lost reply."""
    reader: bool = False
    """The node joins its group as a reader: it answers reads of metadata, and never votes. Used only to join."""
    spare: bool = False
    """This machine has no node of the first filesystem, only those of further ones. `shoal cluster join` sets it."""
    read_lease: bool = True
    """The leader serves reads without contacting its followers while its lease is valid. Set it to `false` if the rates
    of the nodes' monotonic clocks may differ by more than 15 %: each read then waits for a round trip to a quorum."""
    session_ttl_ms: Annotated[int, Meta(ge=2_000, le=SESSION_TTL_MS)] = SESSION_TTL_MS
    """A session is silent if its mount does not renew it for this long. Other clients may have to wait this long for
    the leases and locks of a dead mount."""
    session_courtesy_ms: Annotated[int, Meta(ge=0)] = COURTESY_MS_DEFAULT
    """A silent session keeps its uncommitted writes and its locks for this long, unless another client needs one of
    them, or a new leader has to serve others. 0: it ends with its TTL."""
    target_out_ms: Annotated[int, Meta(ge=1_000)] = TARGET_OUT_MS_DEFAULT
    """A target that is down for this long is marked out, and its data is re-replicated to other targets."""
    repair_bytes_per_s: ByteSize | None = None
    """Bandwidth limit per target for re-replication and for moving chunks. Not set: 64 MiB while clients use the
    target's server, and no limit otherwise."""
    background_percent: Annotated[int, Meta(ge=10, le=80)] = BACKGROUND_PERCENT_DEFAULT
    """Share of a busy leader's thread that background work may use, by estimated cost. Heartbeats and session renewals
    come first; the rest goes to finding missing copies and scheduling their re-replication, which also gets the
    leader's idle time. Raise it to restore the redundancy of a busy cluster sooner."""
    scrub_period_ms: Annotated[int, Meta(ge=1_000)] = SCRUB_PERIOD_MS_DEFAULT
    """Scrubbing verifies every stored byte once in this period."""
    scrub_bytes_per_s: ByteSize = ByteSize(SCRUB_BYTES_PER_S_DEFAULT)
    """Bandwidth limit per target for scrubbing."""
    backup_dir: str = ""
    """Directory for periodic dumps of all metadata. Each node on which it is set writes its own dumps. Empty: no
    dumps."""
    backup_interval_ms: Annotated[int, Meta(ge=1_000)] = BACKUP_INTERVAL_MS_DEFAULT
    """Time between two dumps."""
    backup_keep: Annotated[int, Meta(ge=1, le=10_000)] = BACKUPS_KEPT_DEFAULT
    """Number of dumps to keep. Older ones are removed."""
    metrics: HostPort = HostPort("")
    """Address on which the node serves metrics, without authentication: `"127.0.0.1:9740"`
    (docs/operations/monitoring.md). Empty: metrics are not served."""

    def __post_init__(self) -> None:
        if self.replicas is not None and self.min_ack > self.replicas:
            raise ValueError(f"min_ack is {self.min_ack}, more than replicas = {self.replicas}")
        if not CHUNK_BYTES_MIN <= self.chunk_bytes <= CHUNK_BYTES_MAX or self.chunk_bytes % BLOCK_BYTES:
            raise ValueError("chunk_bytes: expected 64KiB to 64MiB, a multiple of 64KiB")
        if self.inline_bytes > INLINE_BYTES_MAX:
            raise ValueError(f"inline_bytes: expected 0 to {INLINE_BYTES_MAX}")
        if self.store_bytes_max < STORE_BYTES_MAX_MIN:
            raise ValueError("store_bytes_max: expected 64MiB or more")
        if self.repair_bytes_per_s == 0 or not self.scrub_bytes_per_s:
            raise ValueError("repair_bytes_per_s, scrub_bytes_per_s: expected more than 0: nothing would ever be done")
        if self.peers and self.node not in self.peers:
            raise ValueError(f"peers: expected an entry for this node, {self.node}")

    @property
    def acknowledgements(self) -> int:
        """How many replicas must be stored before a commit; ``min_ack`` with its default worked out."""
        return self.min_ack or ((self.replicas or 1) + 1) // 2


class TargetTable(_Table, frozen=True, kw_only=True):
    """One disk or directory of a chunkserver."""

    path: str
    """An existing directory: empty, or a target of this cluster."""
    size: ByteSize | None = None
    """Maximum amount of data to store on the target. Not set: the size of its filesystem, or 1 PiB for an object
    store."""
    object: str = ""
    """URL of an object store: `s3://BUCKET/PREFIX`, `gs://`, `az://` or `file:///DIRECTORY`. The data is stored there,
    and `path` holds only the local index (docs/operations/object_store.md)."""
    endpoint: str = ""
    """Endpoint of the object store, if it is not the provider's default: `https://HOST:PORT`."""
    region: str = ""
    """Region of the bucket."""
    credentials_file: str = ""
    """File with the credentials for the object store. Empty: they are taken from the environment or from
    `~/.aws/credentials`."""
    compression: str = ""
    """`zstd`: compress each new object if that saves at least 10 %. Empty: no compression."""


class ChunkserverTable(_Table, frozen=True, kw_only=True):
    """A chunkserver."""

    name: str = ""
    """Name of the chunkserver, which is also the failure domain of its targets: copies are placed on chunkservers with
    different names. Empty: the host name."""
    rack: Annotated[str, Meta(max_length=255)] = ""
    """Rack of the chunkserver, the next larger failure domain: copies are placed in different racks where possible.
    Empty: no rack."""
    listen: Address = Address("tcp:127.0.0.1:7410")
    """Address on which the chunkserver listens."""
    advertise: Address | None = None
    """Address that mounts and other servers use to reach the chunkserver. Required if `listen` is `tcp:0.0.0.0:PORT`.
    Not set: the same as `listen`."""
    targets: Annotated[tuple[TargetTable, ...], Meta(max_length=TARGETS_PER_SERVER_MAX)] = ()
    """The chunkserver's disks, one `[[chunkserver.targets]]` table for each."""
    added_targets: str = ""
    """File in which `shoal target add` records new targets. Empty: the path of the configuration file with `.targets`
    appended."""
    mds: tuple[Address, ...] = ()
    """Addresses of metadata nodes. One reachable node is enough to discover the others."""
    disk_call_ms_max: Annotated[int, Meta(ge=1_000)] = DISK_CALL_MS_MAX
    """A disk counts as failed if one call to it takes longer than this. Raise it for network disks that pause during a
    failover."""
    local_reads: bool = True
    """Clients on this machine that run as root or as the chunkserver's user read its disks directly
    (docs/internals/read_path.md)."""
    metrics: HostPort = HostPort("")
    """Address on which the chunkserver serves metrics, without authentication: `"127.0.0.1:9741"`
    (docs/operations/monitoring.md). Empty: metrics are not served."""


RECEIVERS_MAX = 64


class MountTable(_Table, frozen=True, kw_only=True):
    """A mount. Each key is also an option of `shoal mount -o` and of fstab: `dirty-bytes=1GiB`."""

    mds: tuple[Address, ...] = ()
    """Addresses of metadata nodes. One reachable node is enough to discover the others."""
    attr_timeout_ms: Annotated[int, Meta(ge=0, le=3_600_000)] = 300_000
    """How long the kernel may cache attributes. It never caches them beyond the mount's lease. 0: no caching."""
    entry_timeout_ms: Annotated[int, Meta(ge=0, le=3_600_000)] | None = None
    """How long the kernel may cache directory entries. Not set: 250. More needs Linux 6.16 and saves lookups, but the
    kernel then detaches what is mounted inside this mount, also in containers (docs/reference/posix.md)."""
    outage_limit_ms: Annotated[int, Meta(ge=0)] = 0
    """A call that has waited this long for servers that are away fails with EIO, and may still be applied when they are
    back. Data that write(2) has accepted is kept. 0: calls wait without a limit, as on a hard NFS mount."""
    after_loss: Literal["fence", "continue"] = "fence"
    """What follows when the mount has lost changes that it had accepted. fence: further changes of the jobs or users
    that lost some get EIO, until the job ends or `shoal acknowledge` is run. continue: they go on, and only open files
    and fsync report the loss (docs/reference/durability.md)."""
    dirty_bytes: ByteSize | None = None
    """Memory for written data that is not stored yet. Writers block when it is full, and sooner on a slow link.
    Not set: a sixteenth of the free memory of the cgroup or machine, from 256 MiB to 8 GiB; less where that has under
    2 GiB."""
    cache_bytes: ByteSize = ByteSize(READ_CACHE_BYTES_DEFAULT)
    """Memory for the read cache and read-ahead. Small files that were just written use at most a quarter of it.
    With the default, a mounted data set may use more (docs/guide/datasets.md), and so may the read-ahead of large
    chunks, or programs that read the same file with O_DIRECT: a sixteenth of the free memory, up to 4 GiB."""
    cache: str = ""
    """Directory on a local disk for a cache of chunks, which outlasts restarts and is shared by the clients that name
    it (docs/guide/node_cache.md). Empty: none."""
    cache_size: ByteSize | None = None
    """Disk space for `cache`. Required with it."""
    cache_idle_ms: Annotated[int, Meta(ge=1_200_000)] = 21_600_000
    """A full `cache` replaces only chunks that were not read for this long. Make it longer than two epochs."""
    cache_group: str = ""
    """File from `shoal cache group`. The caches that have it fetch each chunk once for all of them."""
    memory: ByteSize | None = None
    """Limit for the total memory of the mount, at least 256MiB. It lowers `dirty_bytes`, `cache_bytes` and the sizes of
    all internal tables (docs/operations/holder.md). Not set: no limit."""
    receivers: Annotated[int, Meta(ge=1, le=RECEIVERS_MAX)] | None = None
    """Threads that answer the kernel's reads and writes (docs/internals/native.md). Each takes 1 MiB. Not set:
    one for every two processors, at most 8."""
    replication: Literal["fanout", "chain"] = "fanout"
    """`fanout`: the mount sends each copy of a chunk itself. `chain`: the mount sends one copy, and the chunkservers
    forward it. Use `chain` if the mount's network link is slower than the links between the servers."""
    close: Literal["ordered", "early", "commit", "durable"] = "ordered"
    """`ordered`: close returns when the file is on disk, but in a burst of small files the commits follow in batches.
    `early`: no close of a small change waits, and no change of names, as on a local filesystem. `commit`: only new
    files, eight a second or more, follow in batches. `durable`: nothing does. `ordered` and `early` need
    `names = "ordered"`. Other mounts always see the data (docs/reference/durability.md)."""
    names: Literal["ordered", "durable"] = "ordered"
    """`ordered`: mkdir, unlink, rename and similar calls return when the change is on disk, but in a burst the changes
    follow in their order, about 50 ms later. `durable`: each call waits. `close = "durable"` implies `durable`."""
    allow_other: bool | None = None
    """Allow other users of the machine to access the mount. Not set: allowed if root mounts it."""
    read_only: bool = False
    """Refuse every change with EROFS. Mount option: `ro`."""
    no_exec: bool = False
    """Do not allow programs in the mount to be executed. Mount option: `noexec`."""
    no_atime: bool = False
    """Do not update access times when files are read. Mount option: `noatime`."""
    no_symfollow: bool = False
    """Do not follow symlinks in the mount. Only root can set it. Mount option: `nosymfollow`."""
    sync: bool = False
    """Each write returns when its data is on disk, as with O_SYNC."""
    no_lock: bool = False
    """flock and fcntl locks are local to this machine. Mount option: `nolock`."""
    holder: bool = False
    """Also keep a second copy of large sequential writes, which makes them slower, so that they survive a crash of the
    mount's server like everything else (docs/operations/holder.md). Needs Linux 6.9."""
    subdir: str = ""
    """Directory of the cluster that becomes the root of the mount. Empty: the whole filesystem."""
    snapshot: str = ""
    """Mount this snapshot, read-only: `subdir` as it was then, or else the directory that the snapshot is of
    (docs/guide/snapshots.md)."""
    metrics: HostPort = HostPort("")
    """Address on which the mount serves metrics, without authentication: `"127.0.0.1:9742"`
    (docs/operations/monitoring.md). Empty: metrics are not served."""

    def __post_init__(self) -> None:
        if self.memory is not None and self.memory < MOUNT_MEMORY_BYTES_MIN:
            raise ValueError("memory: expected 256MiB or more")
        if (self.cache or self.cache_size or self.cache_group) and not (self.cache and self.cache_size):
            raise ValueError("cache and cache_size are needed together")
        if self.cache and not (
            self.cache.startswith("/") and len(self.cache.encode(errors="replace")) <= 80
        ):  # it has a socket
            raise ValueError("cache: expected an absolute path of at most 80 bytes")
        if self.cache_group and not self.cache_group.startswith("/"):
            raise ValueError("cache_group: expected an absolute path")


class TlsTable(_Table, frozen=True, kw_only=True):
    """Certificates for connections between machines, as PEM files. Set all three files or none."""

    ca: str = ""
    """Certificate of the certificate authority (CA) that signs the certificates of all machines."""
    cert: str = ""
    """Certificate of this machine."""
    key: str = ""
    """Private key of this machine."""
    cipher: Literal["aes128", "aes256"] = "aes128"
    """Connections use AES-128, which takes less processor time, unless one of their ends has `aes256`. Such a process
    accepts no key of less than 256 bits from the cluster's other processes. Set it on all servers to cover a whole
    cluster; machines that join later get it. It does not apply to the HTTPS of the S3 gateway and the web page."""

    def __post_init__(self) -> None:
        if any((self.ca, self.cert, self.key)) and not all((self.ca, self.cert, self.key)):
            raise ValueError("ca, cert and key are needed together")

    @property
    def paths(self) -> TlsPaths | None:
        """The paths for the carriers; None if connections are not encrypted."""
        from shoalfs.transport.carriers.tls import TlsPaths  # imports trio, which reading a configuration does not need

        return TlsPaths(self.ca, self.cert, self.key, int(self.cipher.removeprefix("aes"))) if self.ca else None


class NetTable(_Table, frozen=True, kw_only=True):
    """How machines are connected."""

    transport: Literal["auto", "rdma", "tcp"] = "tcp"
    """`auto`: use RDMA with each peer that supports it, and TCP with the others. `rdma`: use RDMA only. File data is
    not encrypted over RDMA (docs/operations/rdma.md)."""
    more_addresses: Annotated[tuple[str, ...], Meta(max_length=ADDRESSES_MAX - 1)] = ()
    """Further IP addresses or DNS names of this machine, at which its servers listen too (docs/operations/ports.md).
    On a machine that has joined, use `shoal cluster address` instead."""
    ports: Annotated[tuple[str, ...], Meta(max_length=64)] = ()
    """The ports from which this machine connects to servers in their subnets, as devices (`eth1`, `ib*`), addresses or
    subnets (docs/operations/ports.md). Not set: all."""
    rdma_device: str = ""
    """The RDMA device to use, such as `mlx5_1`, or one port of it, such as `mlx5_1/2`. Empty: the one with the
    service's address, else the fastest active InfiniBand port."""
    rdma_partition: Annotated[int, Meta(ge=0, le=0xFFFF)] = 0
    """The InfiniBand partition key, such as `0x8001`. 0: that of the IPoIB interface with the service's address, else
    the port's first."""
    rdma_timeout: Annotated[int, Meta(ge=8, le=24)] = TIMEOUT_DEFAULT
    """A packet without acknowledgement is sent again after 4.096 µs times 2 to this power, as with `NCCL_IB_TIMEOUT`.
    After seven times the connection breaks."""
    rdma_traffic_class: Annotated[int, Meta(ge=0, le=255)] = 0
    """The traffic class of RDMA packets. On RoCE it is four times the DSCP, plus the ECN bits."""
    rdma_service_level: Annotated[int, Meta(ge=0, le=15)] = 0
    """The InfiniBand service level of RDMA packets. On RoCE in a VLAN it is the priority, from 0 to 7."""

    def __post_init__(self) -> None:
        for host in self.more_addresses:
            try:
                check_address(host)
            except ValueError as error:
                raise ValueError(f"more_addresses: {error}") from error

    @property
    def fabric(self) -> Fabric:
        return Fabric(
            self.rdma_device, self.rdma_traffic_class, self.rdma_service_level, self.rdma_partition, self.rdma_timeout
        )


class LogTable(_Table, frozen=True, kw_only=True):
    """Logging of metadata nodes, chunkservers and mounts. `--log-level` and `--log-format` override these keys."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    """Lowest severity that is logged."""
    format: Literal["text", "json"] = "text"
    """`json`: one JSON object per line (docs/operations/services.md)."""


class Config(_Table, frozen=True, kw_only=True):
    """The whole file."""

    cluster: ClusterTable = ClusterTable()
    mds: MdsTable = MdsTable()
    chunkserver: ChunkserverTable = ChunkserverTable()
    mount: MountTable = MountTable()
    tls: TlsTable = TlsTable()
    net: NetTable = NetTable()
    log: LogTable = LogTable()


TAKEN_ONCE: Final = frozenset({"mds.peers", "mds.replicas", "mds.min_ack", "mds.chunk_bytes", "mds.inline_bytes"})
"""Keys that apply when a cluster is created. Later changes are ignored."""

TAKEN_AGAIN: Final = frozenset({"tls.ca", "tls.cert", "tls.key"})
"""Keys whose files are read again for each new connection, if they have changed."""

RELOADED: Final = frozenset(
    {"log.level", "log.format"}
    | {"mds.background_percent"}
    | {"mds.repair_bytes_per_s", "mds.scrub_bytes_per_s", "mds.scrub_period_ms", "mds.target_out_ms"}
)
"""Keys that take effect at the next SIGHUP. All others take effect at the next start."""


def load(path: str | None, overrides: Mapping[str, object] | None = None) -> Config:
    """The configuration from the file at ``path`` (None: no file), with ``overrides`` on top.

    An override is named by its path in the file, ``"mount.dirty_bytes"``; None: the flag was not given. Raises
    UserError for a missing or malformed file and for every wrong key, type or value.
    """
    tables = read_tables(path) if path is not None else {}
    for dotted, value in (overrides or {}).items():
        table, key = dotted.split(".")
        if value is not None and isinstance(tables.setdefault(table, {}), dict):  # parse names what is no table
            tables[table][key] = value
    return _with_known_nodes(parse(tables, origin=path or "command line"))


def _with_known_nodes(config: Config) -> Config:
    """Fill in the metadata nodes and addresses in a joined machine's files, unless configured. Raises UserError."""
    files = config.cluster.files
    if files is None:
        return config
    nodes: tuple[Address, ...] = ()
    for number, line in () if config.cluster.filesystem else files.numbered_lines(files.nodes):
        try:
            nodes += (Address.parse(line),)
        except ValueError as error:
            remedy = "write the address of a metadata node into each line"
            raise UserError(f"{files.nodes}: line {number}: {error}: {remedy}") from error
    more = parse({"net": {"more_addresses": files.read_lines(files.more_addresses)}}, str(files.more_addresses)).net
    replace = msgspec.structs.replace
    return replace(
        config,
        net=replace(config.net, more_addresses=config.net.more_addresses or more.more_addresses),
        mount=replace(config.mount, mds=config.mount.mds or nodes),
        chunkserver=replace(config.chunkserver, mds=config.chunkserver.mds or nodes),
    )


def parse(tables: Mapping[str, Any], origin: str) -> Config:
    """The configuration in ``tables``. Raises UserError: ``origin``, the path in it, the remedy."""
    for wrong, known in _unknown_keys(tables, inspect.type_info(Config), ""):
        raise UserError(f"configuration: {origin}: {_short(wrong)}: unknown key{_suggestion(_short(wrong), known)}")
    try:
        chosen = _normalized(tables, inspect.type_info(Config), "")
        return msgspec.convert(chosen, Config, dec_hook=_decode_custom, str_keys=True)
    except msgspec.ValidationError as error:
        raise UserError(f"configuration: {origin}: {_explain(_short(str(error)))}") from error


def by_key(config: Config) -> dict[str, Any]:
    """All values by their paths, such as "mds.listen", in the order of the reference."""
    asdict = msgspec.structs.asdict
    return {f"{name}.{key}": value for name, table in asdict(config).items() for key, value in asdict(table).items()}


def render(tables: Mapping[str, Mapping[str, object]]) -> str:
    """TOML text of ``tables``. Values: text, whole numbers, truth values, lists and dicts of these."""
    lines: list[str] = []
    for name, table in tables.items():
        lines.append(f"[{name}]")
        lines += [f"{key} = {render_value(value)}" for key, value in table.items()]
        lines.append("")
    return "\n".join(lines)


def read_tables(path: str) -> dict[str, Any]:
    """The contents of the file, not validated; those of a further filesystem with all that it inherits. Raises
    UserError."""
    first, name = filesystem_config.split(path)
    if not name:
        return _read_file(path)
    inherited = _read_file(first)
    tables: dict[str, Any] = filesystem_config.derived(inherited, parse(inherited, first).mds.data_dir, name)
    for title, own in _read_file(path).items() if os.path.exists(path) else ():
        if title in tables or title not in ("mds", "chunkserver"):  # one file may be copied to all machines
            tables[title] = tables.get(title, {}) | own if isinstance(own, dict) else own
    return tables


def _read_file(path: str) -> dict[str, Any]:
    try:
        toml_limits.check(text := read_text(path))
        return tomllib.loads(text)
    except FileNotFoundError:
        raise UserError(f"configuration: {path}: no such file: create it, or leave --config out") from None
    except OSError as error:
        raise UserError(f"configuration: {path}: {error.strerror}: make it a readable file") from error
    except tomllib.TOMLDecodeError as error:
        raise UserError(f"configuration: {path}: not valid TOML: {_short(str(error))}") from error
    except ValueError as error:
        raise UserError(f"configuration: {path}: {error}") from error


def _decode_custom(kind: type, value: object) -> object:
    assert issubclass(kind, (ByteSize, Address, HostPort)), kind
    return kind.parse(value)


def _normalized(value: object, kind: inspect.Type, at: str) -> object:
    """Return ``value`` with the words of a fixed choice in their own spelling: "AUTO" becomes "auto".

    Durations, rates and counts in text become numbers. Raises msgspec.ValidationError.
    """
    if isinstance(kind, inspect.StructType) and isinstance(value, Mapping):
        kinds = {field.encode_name: field.type for field in kind.fields}
        return {key: _normalized(inner, kinds[key], f"{at}.{key}") for key, inner in value.items()}
    if isinstance(kind, inspect.LiteralType):
        for choice in kind.values:
            if isinstance(value, str) and value.strip().lower() == choice:
                return choice
        raise msgspec.ValidationError(f"expected one of {', '.join(map(str, kind.values))}, got {value!r} - at `${at}`")
    try:
        return _number(value, kind, at) if isinstance(value, str) else value
    except ValueError as error:
        raise msgspec.ValidationError(f"{error} - at `${at}`") from error


def _number(text: str, kind: inspect.Type, key: str) -> int | str:
    """The name of a key says what it measures. The text of other keys stays as it is."""
    if key.endswith("_bytes_per_s"):
        return values.bytes_per_s(text)
    if key.endswith("_limit_ms") and values.is_none(text):
        return 0
    if key.endswith(("_ms", "_ms_max")) and not text.isdecimal():
        return values.duration_ms(text)
    kinds = kind.types if isinstance(kind, inspect.UnionType) else (kind,)
    return values.count(text) if any(isinstance(one, inspect.IntType) for one in kinds) else text


def _unknown_keys(value: object, kind: inspect.Type, at: str) -> Iterator[tuple[str, list[str]]]:
    """The path of each unknown key, with the paths of the keys that are allowed beside it."""
    if isinstance(kind, inspect.StructType) and isinstance(value, Mapping):
        fields = {field.encode_name: field.type for field in kind.fields}
        for key, inner in value.items():
            path = f"{at}.{key}" if at else str(key)
            if key in fields:
                yield from _unknown_keys(inner, fields[key], path)
            else:
                yield path, [f"{at}.{name}" if at else name for name in fields]
    elif isinstance(kind, inspect.VarTupleType) and isinstance(value, list):
        for index, inner in enumerate(value):
            yield from _unknown_keys(inner, kind.item_type, f"{at}[{index}]")


def _short(text: str) -> str:
    """Shorten a message that quotes a key or value of any length."""
    return text if len(text) <= 600 else f"{text[:400]}...{text[-100:]}"


def _suggestion(wrong: str, siblings: list[str]) -> str:
    """A hint: the key of this name in another table, else the nearest one in the same table."""
    name = wrong.rpartition(".")[2]
    for table in msgspec.structs.fields(Config):
        if any(field.encode_name == name for field in msgspec.structs.fields(table.type)):
            return f"; did you mean {table.encode_name}.{name}?"
    by_name = {path.rpartition(".")[2]: path for path in siblings}
    near = difflib.get_close_matches(name, by_name, n=1, cutoff=0.6)
    return f"; did you mean {by_name[near[0]]}?" if near else f"; known here: {', '.join(by_name)}"


def _explain(text: str) -> str:
    """msgspec's message as "path: what is expected"."""
    what, _, where = text.rpartition(" - at ")
    path = re.sub(r"^.*\$\.?", "", where.replace("`", ""))
    what = what.replace("`object`", "a table").replace("`array`", "a list").replace("`", "")
    missing = re.fullmatch(r"Object missing required field (\w+)", what)
    if missing:
        return f"{path}.{missing[1]}: missing: it has no default"
    return f"{path}: {what[:1].lower()}{what[1:]}"


def render_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(int(value))
    if isinstance(value, str):
        # A JSON string is a TOML basic string, except for the pairs of surrogates with which JSON escapes an emoji.
        return '"' + "".join(char if char > "\uffff" else json.dumps(char)[1:-1] for char in value) + '"'
    if isinstance(value, Mapping):
        inner = ", ".join(f"{json.dumps(str(key))} = {render_value(item)}" for key, item in value.items())
        return f"{{ {inner} }}"
    assert isinstance(value, (list, tuple)), value
    return f"[{', '.join(render_value(item) for item in value)}]"
