"""Reads the holder, the role, the end and the purposes of a certificate. Pure.

Every certificate here is well formed: TLS has verified it, or this process presents it itself.
"""

import datetime
import hashlib
from collections.abc import Iterator
from typing import Any, Final

SERVER_ROLES: Final = frozenset({"chunkserver", "mds"})  # processes that accept connections
ROLE_URI: Final = "shoalfs:role:"  # with a key of RIGHTS behind it, an alternative name of a certificate
RIGHTS: Final = {
    "client": frozenset({"client"}),
    "storage": frozenset({"client", "chunkserver"}),
    "operator": frozenset({"client", "admin"}),
    "metadata": frozenset({"client", "chunkserver", "admin", "mds"}),
}
"""By the role of a machine, what its processes may say that they are in a hello."""

_NAME_CHARS_MAX: Final = 64
_KIND: Final = "certificate "

# DER (X.690) and RFC 5280: the tags that lead to the extended key usage, and its purposes.
_IDENTIFIER: Final = 0x06
_EXTENSIONS: Final = 0xA3
_EXTENDED_KEY_USAGE: Final = bytes.fromhex("551d25")
_VERSION: Final = 0xA0
_SHORT_TIME: Final = 0x17  # UTCTime, with two digits for the year: from 50 on it is 19xx
_SERVER_PURPOSES: Final = frozenset(map(bytes.fromhex, ("2b06010505070301", "551d2500")))  # serverAuth, any


def as_peer(certificate: dict[str, Any]) -> str:
    """The holder as LinkInfo names it, from :meth:`ssl.SSLSocket.getpeercert`: a name for people, and a digest of the
    subject and the first alternative name.

    It stays the same when the certificate is renewed, also by another authority or with more names: a running process
    presents the new one on its next connection. That of a machine which has joined is :func:`machine_peer`.
    """
    subject, others = certificate.get("subject", ()), certificate.get("subjectAltName", ())
    common = [value for part in subject for kind, value in part if kind == "commonName"]
    name = (common or [value for _, value in others] or ["without a name"])[0]
    key_ids = [value for part in subject for kind, value in part if kind == "serialNumber"]
    if key_ids and rights_of(certificate) is not None:
        return machine_peer(name, key_ids[0])
    digest = hashlib.sha256(repr((subject, others[:1])).encode()).hexdigest()
    return f"{_KIND}{name[:_NAME_CHARS_MAX]} {digest[:32]}"


def machine_peer(name: str, key_id: str) -> str:
    """The holder of all certificates that the cluster's own authority issues for this name and key."""
    return f"{_KIND}{name[:_NAME_CHARS_MAX]} {key_id[:_NAME_CHARS_MAX]}"


def rights_of(certificate: dict[str, Any]) -> frozenset[str] | None:
    """What the holder may say that it is; None if the certificate names no role. An unknown role gives no right."""
    uris = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
    roles = [uri.removeprefix(ROLE_URI) for uri in uris if uri.startswith(ROLE_URI)]
    return frozenset(right for role in roles for right in RIGHTS.get(role, ())) if roles else None


def is_proof(peer: str) -> bool:
    """Whether ``peer``, a field of LinkInfo, comes from a certificate."""
    return peer.startswith(_KIND)


def name_of(peer: str) -> str:
    """The name for people in a ``peer`` that comes from a certificate."""
    return peer.removeprefix(_KIND).rpartition(" ")[0]


def holders_differ(owner: str, who: str) -> bool:
    """Whether certificates prove both holders, and these differ."""
    return owner != who and is_proof(owner) and is_proof(who)


def ends_at(der: bytes) -> datetime.datetime:
    """When the certificate expires."""
    body = next(_items(next(_items(der))[1]))[1]
    fields = [contents for tag, contents in _items(body) if tag != _VERSION]  # number, algorithm, issuer, validity, ...
    _, (tag, text) = _items(fields[3])
    year = ("20" if text < b"5" else "19") if tag == _SHORT_TIME else ""
    return datetime.datetime.strptime(f"{year}{text.decode()}+0000", "%Y%m%d%H%M%SZ%z")


def is_for_clients_only(der: bytes) -> bool:
    """Whether the certificate lists purposes (extendedKeyUsage), and to be a server is not one of them."""
    certificate = next(_items(der))[1]
    body = next(_items(certificate))[1]
    for tag, extensions in _items(body):
        if tag != _EXTENSIONS:
            continue
        for _, extension in _items(next(_items(extensions))[1]):
            fields = list(_items(extension))  # its identifier, perhaps whether it is critical, and its value
            if fields[0] == (_IDENTIFIER, _EXTENDED_KEY_USAGE):
                purposes = {purpose for _, purpose in _items(next(_items(fields[-1][1]))[1])}
                return not purposes & _SERVER_PURPOSES
    return False


def _items(der: bytes) -> Iterator[tuple[int, bytes]]:
    """The tag and the contents of each element in ``der``, in order."""
    at = 0
    while at < len(der):
        tag, length = der[at], der[at + 1]
        at += 2
        if length & 0x80:
            end = at + (length & 0x7F)
            length, at = int.from_bytes(der[at:end], "big"), end
        yield tag, der[at : at + length]
        at += length
