"""Installation: what `shoal cluster` puts on this machine for one cluster.

    CONFIG/NAME.toml   the configuration. With it the machine is a member; it is written after the keys
    CONFIG/NAME/       keys, certificates, the metadata nodes (process/machine_files.py)
    STATE/joined       the path of the configuration, if this machine serves; each cluster has its own STATE
    STATE/mds/         the metadata, by default
    DISK/shoal/        a target

The configuration is the operator's from then on: a later command only appends the tables that it lacks, or replaces
the address of a machine that moves.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from shoalfs.base.errors import UserError
from shoalfs.base.filesystems import CHUNKSERVER_PORT_OFFSET, Filesystems
from shoalfs.cli.cluster import addresses, disks
from shoalfs.cli.cluster.services import FOLLOWER, KINDS, services_of
from shoalfs.host import joined, mount_helper_link
from shoalfs.host.connection import Reach, locate
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.client import renewal
from shoalfs.mds.messages.roster import ENROL_PORT_OFFSET
from shoalfs.process import filesystem_config
from shoalfs.process.config import Config, load, read_tables, render
from shoalfs.process.machine_files import MachineFiles
from shoalfs.process.new_file import new_file, sync_directory
from shoalfs.process.progress import say
from shoalfs.transport.carriers.tcp import address_of, host_and_port

Tables = dict[str, dict[str, Any]]

_FIXED: Final = ("listen", "data_dir", "backup_dir", "targets", "replicas")  # a repeated command must mean the same


@dataclass(frozen=True, slots=True)
class MachineOptions:
    """The options that `init` and `join` share. None: the default."""

    name: str
    address: str | None
    disks: Sequence[str]
    port: int
    data_dir: str | None
    rack: str
    is_reader: bool = False
    more_addresses: tuple[str, ...] = ()
    backup_dir: str | None = None
    is_spare: bool = False


class Installation:
    """The files and services of one cluster on this machine. ``config`` is a path, which need not exist yet.

    With that of a further ``filesystem`` it has only the services of that one.
    """

    def __init__(self, config: str, state: StateDir) -> None:
        self.config = os.path.abspath(config)
        first, self.filesystem = filesystem_config.split(self.config)
        self.name = joined.name_of(first)
        self.state = state
        self.files = MachineFiles(first.removesuffix(".toml"))
        self.services = services_of(self.config, state)

    @classmethod
    def named(cls, name: str, state: StateDir) -> Installation:
        return cls(os.path.join(joined.own_directory(), f"{name}.toml"), state)

    @classmethod
    def existing(cls, config: str | None, state: StateDir) -> Installation:
        """Return the installation of a cluster that this machine has joined. Raises UserError."""
        config = config or joined.only_config(state)
        if config is None:
            raise UserError("this machine has joined no cluster: run `shoal cluster init` or `shoal cluster join`")
        found = cls(filesystem_config.split(config)[0], state)
        if not found.written():
            raise UserError(f"configuration: {config}: no such file: name one that `shoal cluster` has written")
        if found.is_server and joined.served_from(state) not in (None, found.config):
            raise UserError(f"{state.path} belongs to another cluster than {config}: name its directory with --state")
        return found

    def of(self, filesystem: str) -> Installation:
        """That of one of the cluster's filesystems."""
        return Installation(filesystem_config.path_of(self.config, filesystem), self.state)

    def further(self) -> list[Installation]:
        """Those of the further filesystems that this machine knows. Raises UserError."""
        return [self.of(name) for name in filesystem_config.known(self.files).ready]

    @cached_property
    def machine(self) -> str:
        """The name of this machine in the cluster. Raises UserError."""
        return renewal.own_certificate(self.files).holder.name

    @property
    def host(self) -> str:
        """Its first address; empty if it is no server. Raises UserError."""
        return renewal.own_certificate(self.files).holder.address

    @property
    def is_server(self) -> bool:
        """Whether it runs servers, or is a spare that may get some."""
        return bool(self.written().keys() & KINDS)

    def reach(self) -> Reach:
        return locate(None, self.config, None)

    def written(self) -> Tables:
        """The configuration's tables; none if this machine is no member. Raises UserError."""
        if not (self.filesystem or os.path.exists(self.config)):
            return {}
        tables = read_tables(self.config)
        cluster = tables.get("cluster")
        if not isinstance(cluster, dict) or cluster.get("directory") != str(self.files.directory):
            raise UserError(f"{self.config} was not written by `shoal cluster`: move it away, or use another name")
        return tables

    def kinds(self) -> list[str]:
        """The servers of this machine."""
        written = self.written()
        if self.filesystem:
            has_node = self.filesystem in filesystem_config.known(self.files).nodes_on(self.machine)
        else:
            has_node = not written.get("mds", {}).get("spare")
        return [kind for kind in KINDS if kind in written and (has_node or kind != "mds")]

    def load(self) -> Config:
        return load(self.config)

    # --- the planned tables -------------------------------------------------------------------------------------------
    def common_tables(self, cluster_id: str) -> Tables:
        files = self.files
        return {
            "cluster": {"id": cluster_id, "name": self.name, "directory": str(files.directory)},
            "tls": {"ca": str(files.ca), "cert": str(files.cert), "key": str(files.key)},
        }

    def mds_table(self, options: MachineOptions, host: str) -> dict[str, Any]:
        data_dir = os.path.abspath(options.data_dir or self.state.at("mds"))
        kind = {"reader": True} if options.is_reader else {"spare": True} if options.is_spare else {}
        dumps = {"backup_dir": os.path.abspath(options.backup_dir)} if options.backup_dir else {}
        return {"listen": address_of(host, options.port), "data_dir": data_dir, **kind, **dumps}

    def chunkserver_table(
        self, options: MachineOptions, host: str, cluster_id: str, existing: Sequence[Any] = ()
    ) -> dict[str, Any]:
        """Return the chunkserver's table of the configuration, with the ``existing`` targets before those on new disks.

        Raises UserError for an unusable disk.
        """
        address = address_of(host, options.port + CHUNKSERVER_PORT_OFFSET)
        return {
            "name": options.name,
            "rack": options.rack,
            "listen": address,
            "advertise": address,  # as in the certificate; a DNS name would otherwise be advertised as its IP address
            "added_targets": self.state.at("added.targets"),
            "targets": [
                *existing,
                *({"path": path} for path in disks.targets_on(options.disks, bytes.fromhex(cluster_id))),
            ],
        }

    def check(self, wanted: Tables, more: Sequence[str] = (), *, takes_over: bool = False) -> None:
        """Raise UserError unless this machine can have the ``wanted`` tables.

        Changes nothing. ``takes_over``: it keeps the data of the cluster that `shoal up` made. ``more``: its addresses
        after the first.
        """
        written = self.written()
        if more and self.kinds() and tuple(more) != self.load().net.more_addresses:
            raise UserError("--address: this machine already has other addresses: use `shoal cluster address`")
        for kind in (kind for kind in KINDS if kind in wanted):
            if kind in written:
                self._check_same(kind, written[kind], wanted[kind])
                continue
            self._check_state(takes_over)
            host, port = host_and_port(wanted[kind]["listen"].removeprefix("tcp:"))
            check_ports(kind, (host, *more), port)
            data_dir = wanted[kind].get("data_dir")
            if data_dir and not takes_over and os.path.exists(data_dir) and os.listdir(data_dir):
                raise UserError(f"{data_dir} is not empty: remove it, or choose another with --data-dir")
            if backup_dir := wanted[kind].get("backup_dir"):
                self._check_backup_dir(backup_dir, written | wanted)
            self.services.check(self._directories(wanted))

    def _check_backup_dir(self, directory: str, tables: Tables) -> None:
        """The servers' user gets this directory, and `shoal cluster leave --purge` deletes what is in the others."""
        if not _is_unused(directory):
            raise UserError(f"--backup-dir {directory}: not an empty directory: name a new one")
        real = Path(directory).resolve()
        for other in (Path(path).resolve() for path in self._data_directories(tables)):
            if real.is_relative_to(other) or other.is_relative_to(real):
                raise UserError(f"--backup-dir {directory}: it overlaps with {other}: name a directory of its own")

    def _check_same(self, kind: str, written: Mapping[str, Any], wanted: Mapping[str, Any]) -> None:
        for flag in ("reader", "spare"):
            if written.get(flag, False) != wanted.get(flag, False):
                raise UserError(
                    f"{self.config}: this machine has joined with{'out' * (not written.get(flag))} --{flag}: give the "
                    "same options as before, or first run `shoal cluster remove` and `shoal cluster leave --purge`"
                )
        for key in _FIXED:
            if key in wanted and written.get(key) != wanted[key]:
                how = "add disks with `shoal target add`" if key == "targets" else "give the same options as before"
                raise UserError(f"{self.config}: {kind}.{key} already has another value: {how}")

    def _check_state(self, takes_over: bool) -> None:
        if (served := joined.served_from(self.state)) not in (None, self.config):
            remedy = "first run `shoal cluster leave`, or give this one its own --state and --port"
            raise UserError(f"this machine serves the cluster of {served}: {remedy}")
        if self.state.cluster is not None and not takes_over:
            raise UserError(
                f"{self.state.path} has a cluster of `shoal up`: keep its files with `shoal cluster init --grow`, or "
                "remove it with `shoal down --purge`"
            )

    def _directories(self, tables: Tables) -> list[str]:
        """Return the directories that the servers get. One for dumps that has files may be shared, and keeps its
        owner."""
        dumps = tables.get("mds", {}).get("backup_dir")
        return [*self._data_directories(tables), *([dumps] if dumps and _is_unused(dumps) else [])]

    def _data_directories(self, tables: Tables) -> list[str]:
        targets = [target["path"] for target in tables.get("chunkserver", {}).get("targets", ())]
        data_dirs = [tables["mds"]["data_dir"]] if "data_dir" in tables.get("mds", {}) else []
        return [str(self.files.directory), self.state.path, *data_dirs, *targets]

    # --- installing ---------------------------------------------------------------------------------------------------
    def make_directory(self) -> None:
        _make_directories(self.files.directory)

    def make_data_dir(self) -> None:
        """The directory of the metadata."""
        _make_directories(Path(self.load().mds.data_dir))

    def write(self, wanted: Tables, more: Sequence[str] = ()) -> None:
        """Add the tables that the configuration lacks. The keys must be there. ``more``: as for :meth:`check`."""
        path, written = Path(self.config), self.written()
        missing = {name: table for name, table in wanted.items() if name not in written}
        if missing.keys() & KINDS:
            if more or not self.kinds():
                self.write_more_addresses(more)
            for directory in self._directories(missing):
                _make_directories(Path(directory))
            self._mark_served()
        if missing:
            before = path.read_bytes() + b"\n" if written else b""
            _write(path, before + render(missing).encode(), 0o644)
            say(f"wrote {path}")

    def write_more_addresses(self, more: Sequence[str]) -> None:
        if more or self.files.more_addresses.exists():
            self.files.write_lines(self.files.more_addresses, more)

    def rewrite(self, text: bytes) -> None:
        _write(Path(self.config), text, 0o644)

    def install(self, more_directories: Sequence[str] = ()) -> None:
        """Install what the configuration has. That is all that a reinstalled machine needs, once its configuration and
        keys are back. No directory of data is made: its disk may not be mounted."""
        if os.path.dirname(self.config) == joined.SYSTEM_DIRECTORY:
            _link_helpers()
        directories: list[str] = []
        if self.is_server:
            self._mark_served()
            directories = [*filter(os.path.exists, [*self._directories(self.written()), *more_directories])]
        self.services.install(self.all_kinds(), directories)

    def all_kinds(self) -> list[str]:
        """:meth:`kinds`, and the follower on a server."""
        return [*self.kinds(), FOLLOWER] if self.is_server and not self.filesystem else self.kinds()

    def start(self, more_directories: Sequence[str] = ()) -> None:
        """Install and start what the configuration has."""
        self.install(more_directories)
        if kinds := self.kinds():
            self.services.start(kinds)
        self.start_follower()

    def start_follower(self) -> None:
        """Start the follower if it is needed, or have it started when it is."""
        if self.load().mds.spare and not self.files.has_filesystems:  # no server may be there to notice a table
            filesystem_config.keep(self.files, Filesystems())
        if self.is_server:
            self.services.start([FOLLOWER])

    def _mark_served(self) -> None:
        _make_directories(Path(self.state.path))
        _write(Path(joined.marker_of(self.state)), os.fsencode(self.config), 0o600)


def check_ports(kind: str, hosts: Sequence[str], port: int) -> None:
    """Raise UserError unless a server of this kind can listen there."""
    for host in hosts:
        for offset in (0, ENROL_PORT_OFFSET) if kind == "mds" else (0,):
            addresses.check_free(host, port + offset)


def _is_unused(directory: str) -> bool:
    """Whether it is empty, or does not exist."""
    try:
        return not os.listdir(directory)
    except OSError:
        return not os.path.lexists(directory)


def _link_helpers() -> None:
    try:
        if not os.path.lexists(mount_helper_link.PLACE):
            say(mount_helper_link.link(mount_helper_link.PLACE, mount_helper_link.helper()))
        if done := mount_helper_link.link_umount_helper():
            say(done)
    except (OSError, UserError) as error:
        say(f"lines in /etc/fstab will not work until `shoal install-mount-helper` succeeds: {error}")


def _make_directories(directory: Path) -> None:
    """Create a private directory. Missing parents are created so that the servers' user can traverse them.

    It is on disk on return. The configuration that names it may be on another disk, and after a power cut the servers'
    user could not create it."""
    for above in reversed(directory.parents):
        if not above.exists():
            above.mkdir()
            above.chmod(0o755)
            sync_directory(above)
    directory.mkdir(mode=0o700, exist_ok=True)
    sync_directory(directory)


def _write(path: Path, content: bytes, mode: int) -> None:
    with new_file(path.parent, f".{path.name}") as new:
        new.file.write(content)
        os.fchmod(new.file.fileno(), mode)
        new.finish(path)
