"""Decides by the roster whether a machine may join, renew its certificate, or leave. Pure.

Each function raises NotAllowed with a line for the person at that machine.
"""

import hmac
from collections.abc import Collection

import msgspec

from shoalfs.base.certificate import RIGHTS, SERVER_ROLES
from shoalfs.base.errors import NotAllowed
from shoalfs.base.host_names import check_address
from shoalfs.mds.messages.roster import Machine, Roster, check_name, digest_of, token_id

_MAKE_ANOTHER = "create another with `shoal cluster token create`"
_JOIN_AGAIN = "run `shoal cluster leave`, then join again"


def admit(roster: Roster, secret: bytes, name: str, address: str, key_id: str) -> tuple[str, Machine]:
    """The id and the record of a machine that joins; the record may exist. A member may join again, to get more
    rights."""
    _check_not_revoked(roster, key_id)
    is_named = is_for_name(roster, secret, name)
    digest = digest_of(secret, name if is_named else "")
    ident = token_id(digest)
    if (joined := roster.machines.get(ident)) is not None:
        if joined.key_id != key_id:
            raise NotAllowed(f"token {ident} was used by {joined.name}: {_MAKE_ANOTHER}")
        return record_of(roster, key_id) or (ident, joined)
    token = roster.tokens.get(ident)
    if token is None or not hmac.compare_digest(token.digest, digest):
        raise NotAllowed(f"token {ident} has expired, or was revoked, or is for another name: {_MAKE_ANOTHER}")
    if token.expires_s <= roster.now_s:
        raise NotAllowed(f"token {ident} has expired: {_MAKE_ANOTHER}")
    if (known := record_of(roster, key_id)) is not None:
        before = known[1]
        if not RIGHTS[before.role] < RIGHTS[token.role]:
            raise NotAllowed(f"this machine has joined as {before.role} already: to change that, {_JOIN_AGAIN}")
        if is_named and name != before.name:
            raise NotAllowed(
                f"token {ident} is for {name}, but this machine has joined as {before.name}: {_JOIN_AGAIN}"
            )
        name, address = before.name, before.address or address
    serves = bool(RIGHTS[token.role] & SERVER_ROLES)
    try:
        machine = Machine(check_name(name), key_id, token.role, check_address(address) if serves else "", 0)
    except ValueError as error:
        raise NotAllowed(str(error)) from error
    check_unique(roster, machine)
    return ident, machine


def is_for_name(roster: Roster, secret: bytes, name: str) -> bool:
    """Whether the secret is that of a token, used or not, that an operator has made for this name."""
    ident = token_id(digest_of(secret, name))
    return bool(name) and (ident in roster.tokens or ident in roster.machines)


def owns_name(roster: Roster, secret: bytes, machine: Machine) -> bool:
    """Whether a machine has had its name before, or an operator has made its token for that name."""
    return record_of(roster, machine.key_id) is not None or is_for_name(roster, secret, machine.name)


def check_granted_name(roster: Roster, secret: bytes, machine: Machine) -> None:
    """Check that a machine may take a name that has grants: choosing that name must not be enough to get them."""
    if not owns_name(roster, secret, machine):
        raise NotAllowed(
            f"the name {machine.name} has grants, so it needs a token of its own: "
            f"`shoal cluster token create client --name {machine.name}`"
        )


def check_unique(roster: Roster, machine: Machine) -> None:
    """Raise NotAllowed if another machine has this one's name or address.

    With another's name a machine would count as the same failure domain; with another's address it could pass for that
    server.
    """
    for other in roster.members.values():
        if other.key_id == machine.key_id:
            continue
        gone = (
            f"if this is that machine, reinstalled, `shoal cluster readmit {other.name}`; "
            f"if that machine no longer exists, `shoal cluster remove {other.name}`"
        )
        if other.name == machine.name:
            raise NotAllowed(f"the name {machine.name} is taken: choose another with --name; {gone}")
        if machine.address and other.address == machine.address:
            raise NotAllowed(f"{machine.address} is the address of {other.name}: give another with --address; {gone}")


def renewed(roster: Roster, certified: Machine) -> tuple[str, Machine]:
    """As :func:`admit`, for the holder of a certificate. A valid one needs no record: the founder has none at first,
    and metadata that were restored may be older than a machine."""
    _check_not_revoked(roster, certified.key_id)
    if (known := record_of(roster, certified.key_id)) is not None:
        return known
    if certified.ends_s < roster.now_s:
        raise NotAllowed(f"the certificate of {certified.name} has expired, and it is not in the roster: {_JOIN_AGAIN}")
    check_unique(roster, certified)
    return certified.key_id, certified


def readdressed(roster: Roster, certified: Machine, address: str) -> tuple[str, Machine]:
    """As :func:`renewed`, with another address."""
    ident, machine = renewed(roster, certified)
    if not RIGHTS[machine.role] & SERVER_ROLES:
        raise NotAllowed(f"{machine.name} has joined as {machine.role}, and only servers have addresses")
    try:
        machine = msgspec.structs.replace(machine, address=check_address(address))
    except ValueError as error:
        raise NotAllowed(str(error)) from error
    check_unique(roster, machine)
    return ident, machine


def until(machine: Machine, ends_s: int) -> Machine:
    """The record once a certificate with this end is issued. Those that were issued before stay valid."""
    return msgspec.structs.replace(machine, ends_s=max(machine.ends_s, ends_s))


def check_departure(machine: Machine, storing: Collection[str], voting: Collection[str]) -> None:
    """Raise NotAllowed if a machine cannot leave the cluster, because it still has targets or a metadata node.

    ``storing`` has the names of the machines with targets, ``voting`` the addresses of those with a metadata node.
    """
    if machine.name in storing or machine.address in voting:
        raise NotAllowed(
            f"{machine.name} still serves the cluster: first run `shoal cluster remove {machine.name}` on a metadata "
            "machine"
        )


def record_of(roster: Roster, key_id: str) -> tuple[str, Machine] | None:
    return next((item for item in roster.current.items() if item[1].key_id == key_id), None)


def _check_not_revoked(roster: Roster, key_id: str) -> None:
    if (revoked := roster.revocations.get(key_id)) is not None:
        raise NotAllowed(f"the certificate of {revoked.name} was revoked: {_JOIN_AGAIN}")
