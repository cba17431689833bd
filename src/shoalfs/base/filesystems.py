"""The table of a cluster's filesystems. Pure.

The first filesystem is the cluster as it was founded. It has the authority and the roster, and no record here. Each
further one has its own id, Raft group and map, and a directory in each target of the first. Its record is in the
roster, and machines keep a copy (`process/filesystem_config.py`).

A record is never deleted, and only a newer one replaces it. So the first filesystem may be restored from an old dump:
what it lacks then neither removes a filesystem nor founds one again.
"""

import enum
import re
from typing import Annotated, Final

from msgspec import Meta, field
from msgspec.structs import replace

from shoalfs.base.method import Message

FIRST: Final = "main"
FILESYSTEMS_MAX: Final = 16  # with the first
CHUNKSERVER_PORT_OFFSET: Final = 10
FOLDER: Final = "filesystems"  # in each directory of the first filesystem's data: those of the others
DISK_ID_BYTES: Final = 8  # the uuids of the targets that share a disk begin alike

_NAME: Final = r"\A[a-z0-9][a-z0-9_-]{0,31}\Z"


class Stage(enum.IntEnum):
    FOUNDING = 0  # until the first of its machines has created its store
    READY = 1
    REMOVED = 2


class Filesystem(Message, frozen=True):
    """A further filesystem.

    ``number`` is its id in the roster, and is never used again. ``machines`` have its metadata nodes, which listen on
    ``port``. ``percent`` is its share of each disk. Each change raises ``revision``.
    """

    number: Annotated[int, Meta(ge=1)]
    name: Annotated[str, Meta(pattern=_NAME)]
    id: Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    machines: tuple[str, ...]
    port: Annotated[int, Meta(ge=1, le=65_535 - CHUNKSERVER_PORT_OFFSET)]
    percent: Annotated[int, Meta(ge=1, le=99)]
    replicas: Annotated[int, Meta(ge=1, le=8)]
    stage: Stage = Stage.FOUNDING
    revision: int = 0

    @property
    def folder(self) -> str:
        """Its directory, from that of the first filesystem."""
        return f"{FOLDER}/{self.name}.{self.number}"

    def is_founded_by(self, machine: str) -> bool:
        """Whether this machine is to create its store now."""
        return self.stage is Stage.FOUNDING and self.machines[:1] == (machine,)

    def replaces(self, other: Filesystem | None) -> bool:
        return other is None or (self.stage, self.revision) > (other.stage, other.revision)

    def changed(self, **fields: object) -> Filesystem:
        return replace(self, revision=self.revision + 1, **fields)


class Filesystems(Message, frozen=True):
    """All that further filesystems take from the first.

    ``version`` is a digest of the rest. ``hosts``: the address of each metadata machine, by name. Clients do not get
    the other fields: ``revoked`` as in LinkInfo, and the names of the clients that the first filesystem does and does
    not restrict. A client in neither set has joined later, and is not served yet.
    """

    version: bytes = b""
    records: tuple[Filesystem, ...] = ()
    hosts: dict[str, str] = field(default_factory=dict)
    revoked: frozenset[str] = frozenset()
    restricted: frozenset[str] = frozenset()
    unrestricted: frozenset[str] = frozenset()

    @property
    def further(self) -> dict[str, Filesystem]:
        """Those that are not removed, by name, the oldest first."""
        return {one.name: one for one in self.records if one.stage is not Stage.REMOVED}

    @property
    def ready(self) -> list[str]:
        """The names of the further ones that can be used."""
        return [name for name, one in self.further.items() if one.stage is Stage.READY]

    def percent_of(self, name: str) -> int:
        """A filesystem's share of each disk. The first, also named by "", has what the others leave."""
        if name in ("", FIRST):
            return max(1, 100 - sum(one.percent for one in self.further.values()))
        return self.further[name].percent if name in self.further else 1

    def nodes_on(self, machine: str) -> list[str]:
        """The further filesystems that have a metadata node on this machine."""
        return [name for name, one in self.further.items() if machine in one.machines]

    def newer_than(self, other: Filesystems) -> list[Filesystem]:
        """The records that ``other`` lacks, or has in an older form."""
        theirs = {one.id: one for one in other.records}
        return [one for one in self.records if one.replaces(theirs.get(one.id))]

    def updated(self, received: Filesystems) -> Filesystems:
        """Return ``received`` with the newer records and the further hosts that are known here."""
        records = {one.id: one for one in (*received.records, *self.newer_than(received))}
        ordered = tuple(sorted(records.values(), key=lambda one: (one.number, one.id)))
        return replace(received, records=ordered, hosts=self.hosts | received.hosts)


def check_name(name: str) -> str:
    """Check the name of a filesystem, and return it. Raises ValueError."""
    if not re.fullmatch(_NAME, name):
        raise ValueError(f"filesystem {name[:40]!r}: expected 1 to 32 lowercase letters, digits, '_' and '-'")
    return name
