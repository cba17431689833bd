"""StateDir: the files and the processes of a one-machine cluster.

    STATE/cluster.json   how the cluster was made; its presence makes a directory a state directory
    STATE/run/*.json     one record per process
    STATE/run/*.session  the session of a mount, for the next mount at its point (`host/previous_session.py`)
    STATE/run/*.lost     what that mount could not commit at its end (`host/unmounting.py`)
    STATE/conf/*.toml    the configuration of each process
    STATE/conf/s3.key    the master key of the S3 gateways (`s3/keys.py`)
    STATE/run/ui.address the address of the web page, with its secret
    STATE/data/*/        metadata and chunks
    STATE/sock/*.sock    the sockets of the servers
    STATE/log/*.log      the logs of the processes
    STATE/lock           held by `up` and `down` while they change anything

Under systemd /var/lib/shoalfs belongs to the servers' user, who could put links in it. Root starts and stops nothing
from a directory of another user, and keeps the logs and session files of its mounts in /var/lib/shoalfs-root instead.

cluster.json and the records are synced under another name, and renamed. A power cut can leave a blank record of a
release before 0.6.0, which counts as none: its process has ended. The configurations are written again at each start.
"""

import hashlib
import os
import shutil
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.host.processes import Identity, Starting
from shoalfs.process import system
from shoalfs.process.config import MountTable
from shoalfs.process.new_file import new_file

KINDS: Final = (
    "mds",
    "chunkserver",
    "mount",
    "s3",
    "tier",
    "ui",
    "filesystems",
)  # in the order in which they are started

_PARTS: Final = ("run", "conf", "data", "sock", "log")
_OF_UI: Final = "ui.record"  # not a .json like the others: earlier releases have written this name
_OF_ROOT: Final = "/var/lib/shoalfs-root"


class ClusterRecord(msgspec.Struct, frozen=True):
    """How `up` made the cluster. That cannot be changed afterwards."""

    cluster_id: str  # 32 hex digits
    mds: int
    nodes: int
    replicas: int
    target_bytes: int  # size of each target: all share one disk, and together they have what was free on it
    made_points: tuple[str, ...] = ()  # mount points that `up --mkdir` created; a purge removes those that are empty
    metrics: str = ""  # HOST:PORT of the first process; empty: none. This one can be changed
    names: str = MountTable().names  # for the mounts on this machine; likewise
    close: str = MountTable().close  # as ``names``


class RunRecord(msgspec.Struct, frozen=True):
    """One process of the cluster. ``address`` is empty for a mount, ``point`` for a server."""

    name: str
    kind: str
    process: Identity
    address: str
    log: str
    point: str = ""


def default_path(environ: Mapping[str, str], euid: int) -> str:
    """The default state directory: /var/lib/shoalfs for root, otherwise as in the XDG base directory specification."""
    if euid == 0:
        return "/var/lib/shoalfs"
    base = environ.get("XDG_STATE_HOME") or os.path.join(environ.get("HOME", "/"), ".local", "state")
    return os.path.join(base, "shoalfs")


class StateDir:
    """One state directory. Nothing is created before :meth:`create`."""

    def __init__(self, path: str | None = None) -> None:
        self.path = os.path.abspath(path or default_path(os.environ, os.geteuid()))

    def create(self) -> None:
        """Create the directory and its parts; existing ones stay. Only the owner can access them. Raises
        UserError if it :attr:`is_foreign`."""
        os.makedirs(self.path, mode=0o700, exist_ok=True)
        self._check_own()
        for part in _PARTS:
            os.makedirs(os.path.join(self.path, part), mode=0o700, exist_ok=True)

    @property
    def is_foreign(self) -> bool:
        """Whether this process is root's, and another user can change what is in the directory. The user of sudo(8)
        does not count: that one has root's rights anyway."""
        if os.geteuid() != 0:
            return False
        try:
            name, directory = os.lstat(self.path), os.stat(self.path)
        except OSError:
            return False
        owners = {str(name.st_uid), str(directory.st_uid)} - {"0", os.environ.get("SUDO_UID")}
        return bool(owners or directory.st_mode & stat.S_IWOTH)

    @property
    def for_mounts(self) -> StateDir:
        """Where the mounts of this user keep their logs and session files."""
        return StateDir(_OF_ROOT) if self.is_foreign else self

    def at(self, *parts: str) -> str:
        return os.path.join(self.path, *parts)

    def log(self, name: str) -> str:
        return self.at("log", f"{name}.log")

    def mount_log(self, point: str) -> str:
        """The log of a mount that does not belong to the cluster of `up`."""
        return self.for_mounts.log(_name_of(point))

    def session_file(self, point: str) -> str:
        return self.session_files(point)[0]

    def session_files(self, point: str) -> list[str]:
        """:meth:`session_file`, and where a running mount has it that began before the directory became foreign or is
        of an older release. The latter is for reading only, and may be forged."""
        return list(dict.fromkeys(one.at("run", f"{_name_of(point)}.session") for one in (self.for_mounts, self)))

    @property
    def cluster(self) -> ClusterRecord | None:
        """How the cluster was made; None if there is none here. Raises UserError if the record cannot be read."""
        return self._read(self.at("cluster.json"), ClusterRecord)

    def write_cluster(self, record: ClusterRecord) -> None:
        self._write(self.at("cluster.json"), record)

    def records(self) -> list[RunRecord]:
        """The processes that were started and not stopped, in the order of their start. They may have ended."""
        try:
            names = sorted(os.listdir(self.at("run")))
        except FileNotFoundError:
            return []
        paths = [self.at("run", name) for name in names if name.endswith((".json", _OF_UI))]
        found = [self._read(path, RunRecord, may_be_blank=True) for path in paths]
        return sorted(
            (record for record in found if record is not None),
            key=lambda record: (KINDS.index(record.kind), record.name),
        )

    def start(self, name: str, kind: str, arguments: Sequence[str], address: str = "", point: str = "") -> Starting:
        """Start ``shoal`` in the background, and record it before the caller waits for it."""
        starting = Starting(name, arguments, self.log(name))
        self.write_record(RunRecord(name, kind, starting.identity, address, self.log(name), point))
        return starting

    def write_record(self, record: RunRecord) -> None:
        self._write(self._record_path(record.name), record)

    def remove_record(self, name: str) -> None:
        path = self._record_path(name)
        if os.path.exists(path):
            os.unlink(path)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the directory for a change. Raises UserError if another command has locked it, or it is foreign."""
        self._check_own()
        fd = os.open(self.at("lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if not system.lock(fd):
                raise UserError(f"state: {self.path}: another `shoal up` or `shoal down` is running: wait for it")
            yield
        finally:
            os.close(fd)

    def purge(self) -> None:
        """Remove everything that :meth:`create` and the processes created, and the directory if it is empty then.

        cluster.json is removed last, so that a purge that was interrupted can be repeated.
        """
        for part in _PARTS:
            if os.path.isdir(self.at(part)):
                shutil.rmtree(self.at(part))
        for name in ("lock", "cluster.json"):
            if os.path.exists(self.at(name)):
                os.unlink(self.at(name))
        if not os.listdir(self.path):
            os.rmdir(self.path)

    def _record_path(self, name: str) -> str:
        return self.at("run", _OF_UI if name == "ui" else f"{name}.json")

    def _check_own(self) -> None:
        if self.is_foreign:
            raise UserError(
                f"state: {self.path}: another user can change it, so root does not use it: run this as its owner, or "
                "name another directory with --state"
            )

    def _read[T](self, path: str, kind: type[T], *, may_be_blank: bool = False) -> T | None:
        try:
            with open(path, "rb") as file:
                content = file.read()
            return None if may_be_blank and not content.strip(b"\0") else msgspec.json.decode(content, type=kind)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, RecursionError) as error:
            raise UserError(f"state: {path}: damaged ({error}): remove it") from error

    def _write(self, path: str, value: msgspec.Struct) -> None:
        with new_file(Path(path).parent, os.path.basename(path)) as new:
            new.file.write(msgspec.json.format(msgspec.json.encode(value)))
            new.finish(Path(path))


def _name_of(point: str) -> str:
    """A unique name for a mount point: its last component for people, and a digest."""
    digest = hashlib.blake2b(point.encode(errors="surrogateescape"), digest_size=4).hexdigest()
    return f"mount-{os.path.basename(point)}-{digest}"
