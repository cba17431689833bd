"""The roster of a cluster that has its own authority, and the requests with which machines enrol. Pure: data only.

Each record is an extended attribute of the root directory, named ROSTER_PREFIX, the letter of its kind and its id. So
the roster is replicated and dumped like all metadata (docs/internals/formats.md). It holds no secret.

Times are seconds since 1970. Keys and certificates are PEM.
"""

import hashlib
import re
from typing import Final

from msgspec import field

from shoalfs.base.certificate import RIGHTS, machine_peer
from shoalfs.base.filesystems import Filesystem, Filesystems
from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import CHUNKSERVER, CLIENT, OPERATORS

ROSTER_PREFIX: Final = b"trusted.shoal-roster."
SECRET_BYTES: Final = 16
ENROL_PORT_OFFSET: Final = 1  # a metadata node enrols machines on the port after its own
REVOCATION_MS: Final = 1_000  # how often a server looks which certificates are revoked

_TOKEN_ID_BYTES: Final = 8
_NAME: Final = re.compile("[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


class Token(Message, frozen=True):
    """Lets one machine join. Its id is the beginning of ``digest``."""

    digest: bytes  # see :func:`digest_of`
    role: str
    expires_s: int


class Machine(Message, frozen=True):
    """The record of a machine that has joined.

    Its id is that of its token, so that the one step which creates this record also uses the token up. Without a token,
    as for the founder, it is ``key_id``.
    """

    name: str
    key_id: str
    role: str
    address: str
    ends_s: int  # of its newest certificate


class Revocation(Message, frozen=True):
    """The record of a revoked key.

    Its id is that of the key. It is a record of its own, so that a renewal at the same time cannot undo it.
    """

    name: str


Record = Token | Machine | Revocation | Filesystem
KINDS: Final[dict[type[Record], bytes]] = {Token: b"t", Machine: b"m", Revocation: b"r", Filesystem: b"f"}


def check_name(name: str) -> str:
    """Check the name of a machine or a cluster. Raises ValueError."""
    if not _NAME.fullmatch(name):
        raise ValueError(f"name {name[:70]!r}: expected 1 to 63 letters, digits, '.', '_' and '-'")
    return name


def digest_of(secret: bytes, name: str = "") -> bytes:
    """What the roster keeps of a token. That of one for a ``name`` is found only with this name; it comes from another
    hash function, so that no secret gives it without a name. A release that knows no names refuses such a token."""
    if name:
        return hashlib.blake2s(hashlib.sha256(secret).digest() + name.encode()).digest()
    return hashlib.sha256(secret).digest()


def token_id(digest: bytes) -> str:
    return digest[:_TOKEN_ID_BYTES].hex()


class Roster(Message, frozen=True):
    """All records by their ids, and the clock of the node that read them."""

    now_s: int
    tokens: dict[str, Token] = field(default_factory=dict)
    machines: dict[str, Machine] = field(default_factory=dict)
    revocations: dict[str, Revocation] = field(default_factory=dict)
    filesystems: dict[str, Filesystem] = field(default_factory=dict)

    @property
    def current(self) -> dict[str, Machine]:
        """One record for each key. Of a machine that has joined again, the one with more rights."""
        ordered = sorted(self.machines.items(), key=lambda item: (len(RIGHTS[item[1].role]), item[1].ends_s))
        return dict({machine.key_id: (ident, machine) for ident, machine in ordered}.values())

    @property
    def members(self) -> dict[str, Machine]:
        """The machines of :attr:`current` that are not revoked."""
        return {ident: one for ident, one in self.current.items() if one.key_id not in self.revocations}

    @property
    def usable_tokens(self) -> dict[str, Token]:
        return {i: token for i, token in self.tokens.items() if i not in self.machines and token.expires_s > self.now_s}

    @property
    def revoked_peers(self) -> frozenset[str]:
        return frozenset(machine_peer(revoked.name, key_id) for key_id, revoked in self.revocations.items())

    def obsolete(self) -> list[tuple[type[Record], str]]:
        """Records that say nothing any more. Removed in this order, they never bring a token or a key back."""
        usable = self.usable_tokens
        kept = {
            ident: one
            for ident, one in self.current.items()
            if one.key_id not in self.revocations or one.ends_s >= self.now_s
        }
        keys = {one.key_id for one in kept.values()}
        return [
            *((Token, ident) for ident in self.tokens if ident not in usable),
            *((Machine, ident) for ident in self.machines if ident not in kept),
            *((Revocation, key_id) for key_id in self.revocations if key_id not in keys),
        ]


class Revoked(Message, frozen=True):
    peers: frozenset[str]  # as LinkInfo names them
    has_filesystems: bool = False  # further ones, so that there is a table to ask for


class GetFilesystems(Message, frozen=True):
    version: bytes = b""  # of the table that the sender has


class FilesystemsReply(Message, frozen=True):
    table: Filesystems | None  # None: as the sender has it


class About(Message, frozen=True):
    """What a metadata node reports about itself to any peer."""

    authority: bytes
    now_s: int
    nodes: tuple[str, ...]


class Enrol(Message, frozen=True):
    """Repeating it with the same key has the same result. ``signature``: of the method's name, by the key."""

    secret: bytes
    name: str
    address: str
    public_key: bytes
    signature: bytes


class Enrolled(Message, frozen=True):
    certificate: bytes
    authority_key: bytes = b""  # for a metadata machine
    cipher_bits: int = 0  # the shortest key that this node accepts, which a machine that joins takes over; 0: unknown


class Proof(Message, frozen=True):
    """A machine's certificate, which may have ended, and the signature of the method's name by its key."""

    certificate: bytes
    signature: bytes


class Depart(Message, frozen=True):
    """Revoke the caller's certificate, unless the cluster needs that machine. ``is_trial``: only refuse, or not."""

    proof: Proof
    is_trial: bool


class Readdress(Message, frozen=True):
    """Give the caller's machine another first address, and a certificate for it. It may be repeated."""

    proof: Proof
    address: str


GET_ROSTER: Final = Method(320, "roster.get", Nothing, Roster, roles=OPERATORS, has_long_reply=True)
GET_REVOKED: Final = Method(321, "roster.revoked", Nothing, Revoked, roles=frozenset({CHUNKSERVER}))
GET_FILESYSTEMS: Final = Method(
    322, "roster.filesystems", GetFilesystems, FilesystemsReply, roles=OPERATORS | {CLIENT}, has_long_reply=True
)

# On the port for enrolment, where callers show no certificate.
_ANY_CALLER: Final = frozenset({CLIENT})
ABOUT: Final = Method(330, "enrol.about", Nothing, About, roles=_ANY_CALLER)
ENROL: Final = Method(331, "enrol.join", Enrol, Enrolled, roles=_ANY_CALLER)
RENEW_CERTIFICATE: Final = Method(332, "enrol.renew", Proof, Enrolled, roles=_ANY_CALLER)
DEPART: Final = Method(333, "enrol.leave", Depart, Nothing, roles=_ANY_CALLER)
READDRESS: Final = Method(334, "enrol.readdress", Readdress, Enrolled, roles=_ANY_CALLER)
