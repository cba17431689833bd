"""Grants: what the holder of a certificate's name may do in which directory (docs/operations/access.md). Pure: data
only."""

import enum
from typing import Annotated, Final

from msgspec import Meta, field

from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.base.ip_networks import NETWORKS_MAX
from shoalfs.base.method import Message, Method
from shoalfs.mds.messages.methods import CHUNKSERVER, MDS, OPERATORS
from shoalfs.mds.messages.namespace import ChunksReserved

NOBODY: Final = 65_534  # the user and the group of a squashed root, and of ids that no range maps
ID_MAX: Final = (1 << 32) - 2
ID_RANGES_MAX: Final = 32
GRANTS_PER_NAME_MAX: Final = 256
MARKED_TOGETHER_MAX: Final = 256
PERMIT_KEY_BYTES: Final = 32

_Id = Annotated[int, Meta(ge=0, le=ID_MAX)]
_Name = Annotated[str, Meta(min_length=1, max_length=64)]
_Networks = Annotated[tuple[Annotated[str, Meta(max_length=43)], ...], Meta(max_length=NETWORKS_MAX)]


class IdRange(Message, frozen=True):
    """The ids ``first`` to ``last`` of a machine are those from ``stored`` on in the cluster."""

    first: _Id
    last: _Id
    stored: _Id

    def __str__(self) -> str:
        return f"{self.first}-{self.last}:{self.stored}"


class Grant(Message, frozen=True):
    """Access to the directory ``root`` and all below it, wherever it is moved. ``path``: where it was at first.

    Without ``uids`` users are stored as they are, and so are groups without ``gids``. ``serial`` is set when the grant
    is stored; no two grants of a cluster ever have the same.
    """

    path: bytes
    root: InodeId
    read_only: bool = False
    squashes_root: bool = False
    uids: Annotated[tuple[IdRange, ...], Meta(max_length=ID_RANGES_MAX)] = ()
    gids: Annotated[tuple[IdRange, ...], Meta(max_length=ID_RANGES_MAX)] = ()
    serial: int = 0

    @property
    def maps_ids(self) -> bool:
        return bool(self.squashes_root or self.uids or self.gids)


class Grants(Message, frozen=True):
    """All that a name may do. Invariant: no two have the same root. Without any, the name may do nothing."""

    grants: tuple[Grant, ...] = ()

    @property
    def are_unlimited(self) -> bool:
        return len(self.grants) == 1 and all(
            grant.root == ROOT_INODE and not grant.read_only and not grant.maps_ids for grant in self.grants
        )


class GrantPolicy(Message, frozen=True):
    """The cluster's one record about grants as a whole.

    ``key`` signs permits. ``changes`` counts the changes of all grants and of this record. ``is_enforced``: a client
    whose name has no grants may do nothing, and a certificate without a role is refused. ``cleartext_networks``:
    within each of these, chunks may travel outside of TLS.
    """

    key: bytes = b""
    changes: int = 0
    is_enforced: bool = False
    cleartext_networks: tuple[str, ...] = ()


class Allow(Message, frozen=True):
    """Add a grant, or replace the one that the name has for this root."""

    name: _Name
    grant: Grant


class Withdraw(Message, frozen=True):
    """Remove the grants of these roots. The name stays restricted, unless ``forgets``: then its whole record is
    deleted."""

    name: _Name
    roots: tuple[InodeId, ...]
    forgets: bool = False


class Urgency(enum.IntEnum):
    """How a change of grants treats the sessions that it ends (`mds/grants/pausing.py`)."""

    SOON = 0  # they commit first, for a few seconds
    HARMLESS = 1  # likewise, and it is refused with EBUSY if one would lose anything all the same
    NOW = 2


class ChangeGrants(Message, frozen=True):
    """Makes the changes that are not None. ``key`` is set by the leader, and used if the cluster has none yet."""

    allow: Allow | None = None
    withdraw: Withdraw | None = None
    enforce: bool | None = None
    key: bytes = b""
    cleartext_networks: _Networks | None = None
    urgency: Urgency = Urgency.SOON


class GrantsChanged(Message, frozen=True):
    """The reply to a change of grants.

    ``chunkservers_behind`` counts the connected chunkservers that have not confirmed the change in time. ``losses``:
    what ended sessions may have lost, as text for operators.
    """

    sessions_ended: int = 0
    chunkservers_behind: int = 0
    losses: tuple[str, ...] = ()


class Pause(Message, frozen=True):
    """Have programs' changes wait until the session has ended, or for ``for_ms``; with 0 they go on. The reply comes
    when no change is in progress any more."""

    session: SessionId
    for_ms: int


class Paused(Message, frozen=True):
    has_removed_files: bool = False  # programs have files open that have no name, and would end with the session


class ListGrants(Message, frozen=True):
    """The names from ``first`` on, as many as fit the reply, and at most ``count``."""

    first: Annotated[str, Meta(max_length=65)] = ""
    count: int = 1_000


class GrantListing(Message, frozen=True):
    names: dict[str, Grants]
    eof: bool
    is_enforced: bool


class MarkRealm(Message, frozen=True):
    """One step in making ``root`` a realm (mds/model/access/realm.py). What ``names`` lead to gets the realm of
    its directory; a file only if all its names are among them. ``is_last``: all below ``root`` is marked."""

    root: InodeId
    names: Annotated[tuple[tuple[InodeId, bytes], ...], Meta(max_length=MARKED_TOGETHER_MAX)] = ()
    is_last: bool = False


class PermittedChunks(ChunksReserved, frozen=True):
    """The reply to RESERVE_CHUNKS as clients read it. The leader adds the ``permit`` for a restricted client."""

    permit: bytes = b""


class GetChunkRules(Message, frozen=True):
    known: int = -1  # ``changes`` of the rules that the sender has


class ChunkRules(Message, frozen=True):
    """What a chunkserver needs to check permits. ``restricted``: by name, the serials of its grants, each with whether
    it is for writing. ``unlimited``: the other names that have a record."""

    policy: GrantPolicy
    restricted: dict[str, dict[int, bool]] = field(default_factory=dict)
    unlimited: frozenset[str] = frozenset()


class ChunkRulesReply(Message, frozen=True):
    rules: ChunkRules | None  # None: as the sender knows them


CHANGE_GRANTS: Final = Method(360, "grants.change", ChangeGrants, GrantsChanged, roles=OPERATORS)
LIST_GRANTS: Final = Method(361, "grants.list", ListGrants, GrantListing, roles=OPERATORS)
PAUSE: Final = Method(363, "client.pause", Pause, Paused, roles=frozenset({MDS}))
GET_CHUNK_RULES: Final = Method(
    362, "grants.chunk_rules", GetChunkRules, ChunkRulesReply, roles=frozenset({CHUNKSERVER}), has_long_reply=True
)
