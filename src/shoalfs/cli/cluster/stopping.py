"""`shoal cluster stop`: asks the cluster what depends on this machine, and then stops its servers.

The check is advice to one operator, not a lock: machines that are stopped at the same moment do not see each other.
"""

import socket
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Final

import trio

from shoalfs.base.errors import DeadlineExceeded, NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.cli.cluster import absences
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.filesystems import servers
from shoalfs.cli.filesystems.disks import naming
from shoalfs.cli.reports.stop_effects import Effects, Survey, effects_of
from shoalfs.host.connection import LEADER_TIMEOUT_MS, Operator, connect, locate
from shoalfs.host.operator_calls import ask_gaps
from shoalfs.mds import messages as m
from shoalfs.mds.client import renewal
from shoalfs.mds.client.enrolment import host_of
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages.membership import GET_GROUP, GetGroup
from shoalfs.process.progress import say

_CATCH_UP_S: Final = 30.0  # a server that was away for a moment needs a few seconds
_POLL_S: Final = 1.0
_PROBES_MAX: Final = 256  # at a time; each takes a file descriptor


def stop(local: Installation, *, force: bool, back_in_ms: int | None, is_alone: bool = False) -> None:
    """Stop this machine's servers; ``is_alone``: only those of the filesystem of ``local``.

    Raises UserError and ShoalError, and has stopped nothing then.
    """
    every = [local] if is_alone else [local, *local.further()]
    for one in () if force else every:
        if running := one.services.running(one.kinds()):
            with naming(one.filesystem):
                _check(one, running)
    for one in every:
        if back_in_ms is not None and "chunkserver" in one.kinds():
            with naming(one.filesystem):
                try:
                    trio.run(_announce, one, back_in_ms)
                except (PeerUnreachable, DeadlineExceeded) as error:
                    raise ShoalError(f"--back-in: {error}: start the metadata nodes, or leave it out") from error
    local.services.stop(local.kinds())
    if not is_alone:
        servers.stop_all(local)


def _check(local: Installation, running: Sequence[str]) -> None:
    which = f"filesystem {local.filesystem}: " if local.filesystem else ""
    try:
        effects = trio.run(_settled_effects, local, running)
    except (PeerUnreachable, DeadlineExceeded, NotAllowed) as error:
        say(f"{which}this machine reaches no leader, so no other server was checked: {error}")
        return
    except (ShoalError, UserError) as error:
        raise UserError(f"cannot check the other servers: {error}; to stop anyway, add --force") from error
    if effects.needs_force:
        raise UserError(
            f"{effects.loss}, while {effects.causes}: first wait until `shoal status` is healthy, or add --force"
        )
    if effects.ended:
        say(f"{which}{effects.loss}, until `shoal cluster start`")


@asynccontextmanager
async def _connected(local: Installation) -> AsyncIterator[Operator]:
    with single_error():
        async with connect(locate(None, local.config, None), as_chunkserver="mds" not in local.kinds()) as operator:
            operator.leader.retry_ms = 2 * LEADER_TIMEOUT_MS  # the machine before may have been the leader's
            yield operator


async def _settled_effects(local: Installation, running: Sequence[str]) -> Effects:
    """Waits a little for servers that are only catching up."""
    host = renewal.own_certificate(local.files).holder.address if "mds" in running else None
    chunkserver = _chunkserver_name(local) if "chunkserver" in running else None
    deadline, has_said = trio.current_time() + _CATCH_UP_S, False
    async with _connected(local) as operator:
        while True:
            survey = await _survey(operator, is_operator="mds" in local.kinds())
            members = survey.group.members.members if survey.group else ()
            node = next((one.node for one in members if host_of(one.client_address) == host), None)
            effects = effects_of(survey, node, chunkserver)
            if not effects.needs_force or effects.down or trio.current_time() > deadline:
                return effects
            if not has_said:
                say(f"waiting up to {_CATCH_UP_S:.0f} s: {effects.causes}")
                has_said = True
            await trio.sleep(_POLL_S)


async def _survey(operator: Operator, *, is_operator: bool) -> Survey:
    map_, gaps = await operator.leader.ask(m.GET_MAP, m.GetMap()), await ask_gaps(operator)
    group = await operator.leader.ask(GET_GROUP, GetGroup()) if is_operator else None
    addresses = {one.address for one in map_.targets if one.state not in (m.TargetState.DOWN, m.TargetState.OUT)}
    addresses |= {one.client_address for one in group.members.members if one.is_voter} if group else set()
    return Survey(map_, gaps, group, await _silent(operator, addresses))


async def _silent(operator: Operator, addresses: Iterable[str]) -> set[str]:
    silent, limit = set[str](), trio.Semaphore(_PROBES_MAX)

    async def probe(address: str) -> None:
        async with limit:
            try:
                await operator.network.hello(address)
            except ShoalError:
                silent.add(address)
            else:
                if address != operator.leader.address:
                    await operator.network.drop(address)

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(probe, address)
    return silent


async def _announce(local: Installation, back_in_ms: int) -> None:
    name = _chunkserver_name(local)
    async with _connected(local) as operator:
        own = [one for one in (await operator.leader.ask(m.GET_MAP, m.GetMap())).targets if one.node == name]
        if targets := absences.concerned(own, back_in_ms):
            await absences.announce(operator, name, targets, back_in_ms, is_quiet=bool(local.filesystem))


def _chunkserver_name(local: Installation) -> str:
    return local.load().chunkserver.name or socket.gethostname()
