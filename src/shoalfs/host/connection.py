"""Finds the cluster that a command refers to, and connects to it with the rights of an operator.

It takes the first of these that is given: --mds, the mount that contains a path, --config, --state, the default state
directory, the cluster that this machine has joined. Addresses of a joined cluster are enough to find its certificates.
`host/filesystem_choice.py` says which of a cluster's filesystems it takes.
"""

import os
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from copy import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from shoalfs.base.errors import ForOperators, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.host import filesystem_choice, filesystems, joined, mountinfo, usable_mounts
from shoalfs.host.local_cluster import peers
from shoalfs.host.state_dir import StateDir
from shoalfs.host.typed_paths import TypedPath
from shoalfs.process import advice, filesystem_config
from shoalfs.process.config import Address, Config, TlsTable, load
from shoalfs.process.machine_files import MachineFiles
from shoalfs.process.progress import say
from shoalfs.transport.rdma.port_table import ANY_FABRIC, Fabric

if TYPE_CHECKING:
    from shoalfs.mds.client.leader_finder import LeaderFinder
    from shoalfs.transport.carriers.addresses import Carriers
    from shoalfs.transport.rpc.client_pool import Network

CONFIG_ENV: Final = "SHOAL_CONFIG"
LEADER_TIMEOUT_MS: Final = 5_000  # fail fast when there is no leader; an election takes about a second


@dataclass(frozen=True)
class Reach:
    """How to reach a cluster. If ``cluster_id`` is empty, any cluster at these addresses is accepted."""

    mds: tuple[str, ...]
    cluster_id: bytes = b""
    tls: TlsTable = field(default_factory=TlsTable)
    transport: str = "tcp"
    machine: MachineFiles | None = None  # if this machine has joined it
    fabric: Fabric = ANY_FABRIC
    cache: str = ""  # mount.cache
    ports: tuple[str, ...] = ()  # net.ports
    foreign: str = ""  # the point of another user's mount, if this user knows the cluster only by that
    filesystem: str = ""  # the name of a further one
    config: str = ""  # if this machine has joined the cluster

    @property
    def lacks_proof(self) -> bool:
        """Whether an ordinary user has nothing to prove an identity with. Servers with TLS would only hang up."""
        return bool(self.foreign) and not all(node.startswith("unix:") for node in self.mds)

    def carriers(self) -> Carriers:
        """The carriers that may be used. Raises UserError for a missing or invalid TLS file, and ForOperators."""
        from shoalfs.transport.carriers.addresses import Carriers

        if self.lacks_proof:
            raise _only_mounted(self.foreign)
        carriers = Carriers.standard(self.tls.paths, self.transport, self.fabric)
        carriers.ports = self.ports
        if self.machine is not None:
            carriers.known = self.machine.known_hosts()
        return carriers


@dataclass(frozen=True)
class Operator:
    """An open connection: ``leader`` for the metadata service, ``network`` for every other address."""

    network: Network
    leader: LeaderFinder


@dataclass(frozen=True)
class ClusterChoice:
    """What the options --mds, --config, --state and --filesystem of a command say. With the last, ``config`` becomes
    that filesystem's. ``is_named``: one of the others is given. Raises UserError."""

    mds: list[str] | None = None
    config: str | None = None
    state: str | None = None
    filesystem: str | None = None
    is_named: bool = field(init=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "is_named", bool(self.mds or self.config or self.state))
        if self.filesystem is None:
            return
        if self.mds:
            raise UserError("--mds already names a filesystem: leave out --filesystem")
        if config := self.config or joined.default_config(StateDir(self.state)):
            object.__setattr__(self, "config", filesystems.config_of(config, self.filesystem))
        elif self.filesystem != FIRST:
            raise UserError("--filesystem: this machine has joined no cluster: run `shoal cluster init` or `join`")

    def at(self, path: TypedPath | None = None) -> ClusterChoice:
        """The options for a command about one filesystem, by the rule of `host/filesystem_choice.py`.

        Of several filesystems, this says which. Raises UserError.
        """
        if self.filesystem:
            os.environ.pop(usable_mounts.MOUNT_ENV, None)  # the option overrides it, also for the command's clients
        place = None if self.is_named else os.environ.get(usable_mounts.MOUNT_ENV)
        config = None if path and path.mount else self._joined()  # a path in a mount needs no state directory
        chosen = filesystem_choice.choose(self._named(), config, path, place)
        if chosen.name and advice.turn_to(chosen.name):
            say(f"filesystem {chosen.name}{chosen.why}")
        options = copy(self)
        object.__setattr__(options, "config", chosen.config or self.config)
        return options

    def locate(self, path: TypedPath | None = None) -> Reach:
        """How to reach the filesystem that :meth:`at` chooses. Raises UserError."""
        return locate(self.mds, self.at(path).config, self.state, path.mount if path else None)

    def first(self) -> Reach:
        """Where a command for the whole cluster begins: at the first filesystem, unless an option names another.

        Raises UserError.
        """
        reach = locate(self.mds, self.config, self.state)
        advice.turn_to(reach.filesystem or self.filesystem or "")
        return reach

    def further(self, first: Reach, *, asks: bool = True) -> list[Reach]:
        """The other filesystems that a command for the whole cluster covers: none if one is named.

        ``first`` is from :meth:`first`. Otherwise as :func:`further_of`.
        """
        return [] if self.filesystem or self.mds else further_of(first, asks=asks)

    def mounts(self) -> list[mountinfo.Mount]:
        """The mounts of the chosen filesystem, for a user whom the servers do not admit. Raises UserError."""
        config = self.at().config
        if config and (self.filesystem or filesystem_config.split(config)[1]):
            found = usable_mounts.of_filesystem(joined.filesystem_of(config))
            if found or self.filesystem != FIRST:
                return found
        return usable_mounts.of_only_cluster()

    def _joined(self) -> str | None:
        """The configuration that the options lead to, if there is just one."""
        with suppress(UserError, OSError):  # the command reports it, unless a mount does instead
            if self.mds:
                return joined.config_with(self.mds)
            return self.config or joined.default_config(StateDir(self.state))
        return None

    def _named(self) -> str:
        """The filesystem that the options name, if any."""
        if self.mds:
            return joined.filesystem_of(config).partition("/")[2] if (config := self._joined()) else ""
        return self.filesystem or filesystem_config.split(self.config or "")[1]


def further_of(first: Reach, *, asks: bool = True) -> list[Reach]:
    """How to reach the cluster's further filesystems; none if ``first`` is one of them.

    ``asks``: by the first filesystem's table, and not by this machine's copy. Raises ShoalError, UserError.
    """
    if first.filesystem or not first.config:
        return []
    names = filesystems.table_of(first.config, asks=asks).ready
    return [locate(None, filesystem_config.path_of(first.config, name), None) for name in names]


def carriers_of(config: Config) -> Carriers:
    """As :meth:`Reach.carriers`, for a process with this configuration."""
    net = config.net
    return Reach((), b"", config.tls, net.transport, config.cluster.files, net.fabric, ports=net.ports).carriers()


def locate(mds: list[str] | None, config: str | None, state: str | None, mount: mountinfo.Mount | None = None) -> Reach:
    """The cluster that the options refer to. Raises UserError, with the option to add, if there is none."""
    named = mds or (None if mount is None else mount.mds)
    if config is None:
        config = joined.config_with(named) if named else joined.default_config(StateDir(state))
    elif named:  # a path in one filesystem must never be taken for the same path in another
        config = filesystems.config_at(config, named, is_ours=True) or filesystem_config.split(config)[0]
    file = load(config) if config is not None else Config()
    if mds:
        nodes = tuple(_address(text) for text in mds)
    elif mount is not None:
        nodes = tuple(map(str, file.mount.mds)) if file.cluster.directory else mount.mds
    elif config is not None:
        known = file.mount.mds or file.chunkserver.mds or tuple(file.mds.peers.values())
        nodes = tuple(map(str, known or (file.mds.listen,)))
    else:
        return _of_state(StateDir(state), is_named=state is not None)
    return Reach(
        nodes,
        file.cluster.id_bytes,
        file.tls,
        file.net.transport,
        file.cluster.files,
        file.net.fabric,
        file.mount.cache,
        file.net.ports,
        mount.point if mount is not None and usable_mounts.is_foreign(mount) and not (mds or config) else "",
        file.cluster.filesystem,
        config if config and file.cluster.directory else "",
    )


def _only_mounted(point: str) -> ForOperators:
    return ForOperators(f"you can use the cluster only through {point}")


def call[T](reach: Reach, work: Callable[[Operator], Awaitable[T]]) -> T:
    """Run ``work`` with a connection to the cluster. Raises PeerUnreachable, and what ``work`` raises."""
    import trio

    async def connected() -> T:
        async with connect(reach) as operator:
            return await work(operator)

    return trio.run(connected)


def own_name() -> str:
    """The name of an operator's connections."""
    return f"shoal:{os.getpid()}"


@asynccontextmanager
async def connect(reach: Reach, *, as_chunkserver: bool = False) -> AsyncIterator[Operator]:
    """``as_chunkserver``: with the lesser rights that a storage machine has."""
    from shoalfs.mds.client.leader_finder import LeaderFinder
    from shoalfs.mds.messages import ADMIN, CHUNKSERVER
    from shoalfs.transport.rpc.client_pool import open_network
    from shoalfs.transport.wire.session import Hello

    hello = Hello(cluster_id=reach.cluster_id, role=CHUNKSERVER if as_chunkserver else ADMIN, name=own_name())
    async with open_network(reach.carriers(), hello) as network:
        yield Operator(network, LeaderFinder(network, reach.mds, LEADER_TIMEOUT_MS))


def _of_state(state: StateDir, *, is_named: bool) -> Reach:
    """A mounted cluster is only suggested: a command that removes data must not guess its cluster."""
    record = state.cluster
    if record is None and not is_named and (mounts := usable_mounts.trusted(mountinfo.mounts())):
        options = shlex.join(word for node in mounts[0].mds for word in ("--mds", node))
        if usable_mounts.is_foreign(mounts[0]):
            raise _only_mounted(mounts[0].point)
        raise UserError(
            f"cluster: {state.path}: no cluster in this directory, but one is mounted at {mounts[0].point}: "
            f"name it with its --state DIR, its --config FILE, or {options}"
        )
    if record is None:
        raise UserError(
            f"cluster: {state.path}: no cluster in this directory: start one with `shoal up MNT`, "
            "or name another with --mds ADDRESS, --config FILE or --state DIR"
        )
    return Reach(tuple(peers(state, record).values()), bytes.fromhex(record.cluster_id))


def _address(text: str) -> str:
    try:
        return str(Address.parse(text))
    except ValueError as error:
        raise UserError(f"--mds: {error}") from error
