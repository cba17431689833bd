"""Reads the holder and the role from the names in a certificate. Pure.

Every certificate here is well formed: TLS has verified it, or this process presents it itself.
"""

import hashlib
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
