"""Describes problems of targets and pools for operators: what, why, what happens next, what to do."""

import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Collection
from statistics import median_low
from typing import Final

from shoalfs.base.ids import TargetId
from shoalfs.cli.readable import date, duration, limit_name
from shoalfs.cli.reports import space
from shoalfs.mds.client.availability import unreadable_groups
from shoalfs.mds.messages import (
    BEING_OPENED,
    OBJECT_STORE,
    Absence,
    ClusterMap,
    MdsStatus,
    Pool,
    Remedy,
    SessionInfo,
    Target,
    TargetState,
    TargetUsage,
)

_SATURATED_NAMED_MAX: Final = 5
_LOSERS_NAMED_MAX: Final = 5
_DOWN_NAMED_MAX: Final = 5
_REMEDIES: Final = {
    Remedy.RESTART: ": check its disk, and restart its chunkserver",
    Remedy.WAIT: ": check its disk; the target returns once that answers",
    Remedy.AS_STATED: "",
}


def unreadable(found: MdsStatus) -> list[str]:
    """Chunks and placement groups that cannot be read, with the chunkservers that are down."""
    down = sorted({target.node for target in found.map.targets if target.state is TargetState.DOWN})
    more = f" and {len(down) - _DOWN_NAMED_MAX} more" if down[_DOWN_NAMED_MAX:] else ""
    start = "start the chunkservers that are down" + (f" ({', '.join(down[:_DOWN_NAMED_MAX])}{more})" if down else "")
    lines = []
    if groups := unreadable_groups(found.map):
        lines.append(
            f"{len(groups)} of {len(found.map.groups)} placement groups are unreadable because too few of their "
            f"targets are up: {start}"
        )
    if found.repair.lost_chunks:
        lines.append(f"{found.repair.lost_chunks} chunks have no readable copy: {start}; `shoal fsck` names the files")
    return lines


def targets_away(found: MdsStatus) -> list[str]:
    """Targets that are down, targets that are out while groups still need them, and targets that are back but may lack
    chunks."""
    absences = {absence.target: absence for absence in found.absences}
    usages = {entry.target: entry for entry in found.usage}
    opening = {entry.target for entry in found.usage if entry.failed == BEING_OPENED}
    stuck = {target for groups in found.stuck for target in groups.targets}  # stuck_groups() reports them
    waited_for = {absence.target for absence in found.absences if absence.kept}
    groups = groups_by_target(found.map)
    broken = set(unreadable_groups(found.map))
    sourceless = Counter(target for group in found.map.groups if group.id in broken for target in group.holders)
    reasons: list[str] = []
    for target in found.map.targets:
        if target.draining and not is_missed(target, groups):
            continue  # see notes()
        if target.state is TargetState.DOWN and target.id in opening and target.id in waited_for:
            reasons.append(f"target {target.id} on {target.node} is being opened: it will come up automatically")
        elif target.state is TargetState.DOWN:
            is_copied = target.draining and not sourceless[target.id]
            drains = ", and its data is re-replicated to other targets: it is draining" if is_copied else ""
            what = drains or _replaced(absences.get(target.id), usages.get(target.id), sourceless[target.id])
            reasons.append(f"target {target.id} on {target.node} is down{what}")
        elif target.state is TargetState.SYNCING:
            reasons.append(f"target {target.id} on {target.node} is syncing: its missing chunks are being copied to it")
        elif is_out(target) and target.id not in stuck and (held := groups[target.id]):
            reasons.append(
                f"target {target.id} on {target.node} is out: {held} placement groups are moving to other targets"
            )
    return reasons


def needs_start(found: MdsStatus) -> bool:
    """Whether a target is down until an operator starts, or restarts, its chunkserver."""
    spared = {entry.target for entry in found.usage if entry.failed and entry.remedy is not Remedy.RESTART}
    spared |= {absence.target for absence in found.absences if absence.is_announced}
    down = {target.id for target in found.map.targets if target.state is TargetState.DOWN and not target.draining}
    return bool(down - spared)


def _replaced(absence: Absence | None, usage: TargetUsage | None, sourceless: int) -> str:
    """Return the end of the message on a target that is away: since when, what to do, and when it is replaced.

    ``usage`` is what its server reported last, if any. ``sourceless``: how many of its groups are unreadable.
    """
    failed = usage.failed if usage else ""
    why = f": {failed}" if failed else ""
    if absence is None:
        return why
    since = f" for {duration(absence.away_ms)}{why}"
    if absence.is_announced and not (failed or absence.kept or sourceless):
        left = duration(absence.replaced_in_ms)
        return f"{since}, as announced: its data is re-replicated unless it is back in {left}"
    since += _REMEDIES[usage.remedy] if usage and failed else ": start its chunkserver"
    if absence.kept:
        return f"{since}; its data is not re-replicated: {absence.kept}"
    if sourceless:
        return f"{since}; {sourceless} placement groups have too few other copies to be re-replicated"
    return f"{since}, or its data is re-replicated in {duration(absence.replaced_in_ms)}"


def stuck_groups(found: MdsStatus, only: Collection[int] | None = None) -> list[str]:
    """Groups that cannot leave targets which are draining or out. ``only``: those with one of these targets."""
    pools = {pool.id: pool for pool in found.map.pools}
    states = {target.id: state_of(target) for target in found.map.targets}
    reasons: list[str] = []
    for stuck in found.stuck:
        if only is not None and not set(only).intersection(stuck.targets):
            continue
        pool = pools[stuck.pool]
        where = ", ".join(f"{target} ({states.get(target, 'gone')})" for target in stuck.targets)
        reasons.append(
            f"{stuck.groups} groups of pool {pool.name} ({pool.redundancy}) cannot move off target {where}: too few "
            f"other targets are up: {_way_out(pool, stuck.lacking)}"
        )
    return reasons


def _way_out(pool: Pool, lacking: int) -> str:
    more = f"add {lacking} more (`shoal target add`, or another chunkserver)"
    if pool.data == 1 and pool.replicas > lacking:
        return f"{more}, or keep fewer copies (`shoal pool set {pool.name} --replicas {pool.replicas - lacking}`)"
    return f"{more}, or resume a target"


def losses(found: MdsStatus) -> list[str]:
    """What clients have lost after the calls had returned."""
    return lost_changes(found) + lost_locks(found)


def open_losses(session: SessionInfo) -> int:
    """The lost changes that nobody has acknowledged. A client without a list of them reports all since its start."""
    return session.lost if session.unacknowledged is None else session.unacknowledged


def lost_changes(found: MdsStatus) -> list[str]:
    """Clients with lost changes that are not acknowledged, or with fenced jobs; the latter first."""
    losers = [session for session in found.sessions if open_losses(session) or session.fenced]
    losers.sort(key=lambda session: (not session.fenced, -open_losses(session)))
    lines = list(map(_lost_by, losers[:_LOSERS_NAMED_MAX]))
    if others := losers[_LOSERS_NAMED_MAX:]:
        lines.append(f"further clients have lost changes ({len(others)}): see `shoal session list -o json`")
    return lines


def _acknowledging(session: SessionInfo) -> str:
    """The command. The name of a session is HOST:PID:PLACE."""
    return f"shoal acknowledge {shlex.quote(session.client.split(':', 2)[-1])}"


def _lost_by(session: SessionInfo) -> str:
    command = _acknowledging(session)
    what = f"client {session.client} has lost {open_losses(session) or 'some'} changes that it had accepted"
    if session.fenced:
        what += f", and gives EIO to changes of {', '.join(session.fenced)}"
    if session.unacknowledged is not None:
        return f"{what}: on its machine `{command} --list` names them; run `{command}`, and write them again"
    ending = f"run `{command}` on its machine" if session.fenced else "restart it to end this message"
    return f"{what}: it does not list them: check what its programs wrote last, then {ending}"


def lost_locks(found: MdsStatus) -> list[str]:
    """Clients whose programs have lost locks that are not acknowledged, with the last of these."""
    losers = [session for session in found.sessions if session.last_locks_lost]
    remedy = "files that were open for writing there give EIO: restart their programs"
    lines = []
    for session in losers[:_LOSERS_NAMED_MAX]:
        named = ", ".join(f"the {lock}" for lock in session.last_locks_lost)
        if (unnamed := session.locks_lost - len(session.last_locks_lost)) > 0:
            named += f", and {unnamed} more that its log names"
        ending = "restart it" if session.unacknowledged is None else f"run `{_acknowledging(session)}` on its machine"
        lines.append(f"client {session.client} has lost {named}: {remedy}; to end this message, {ending}")
    if others := losers[_LOSERS_NAMED_MAX:]:
        lines.append(f"further clients have lost locks ({len(others)}): see `shoal session list -o json`")
    return lines


def full_targets(found: MdsStatus) -> list[str]:
    """Targets that have no free space for copies that they have to make."""
    nodes = {target.id: target.node for target in found.map.targets}
    return [
        f"target {target} on {nodes[target]} is full: it cannot store its missing copies: add a target, or remove files"
        for target in found.repair.full_targets
        if target in nodes
    ]


def notes(found: MdsStatus) -> list[str]:
    """Operations that an operator has started, with what they wait for, and what a failure would lose. None of these is
    a problem yet."""
    lines = [f"{limit_name(name)} is held back by its limit: see `shoal limit list`" for name in found.held_back]
    groups = groups_by_target(found.map)
    for target in found.map.targets:
        held = groups[target.id]
        if target.leaves and not held:
            how = "out" if is_out(target) else "drained"
            lines.append(
                f"target {target.id} on {target.node} is {how}, and no group needs it: "
                f"`shoal target remove {target.id}`, or `shoal target resume {target.id}` to use it again"
            )
        elif target.state is TargetState.DRAINING:
            lines.append(f"target {target.id} on {target.node} is draining: {held} groups still have to move off it")
    lines += announced(found, time.time_ns())
    if found.upkeep.rebalance_paused:
        lines.append("rebalancing is paused: `shoal rebalance start`")
    if networks := ", ".join(found.cleartext_networks):
        lines.append(f"file data is not encrypted within {networks}: see `shoal cluster cleartext`")
    lines += losses(found)
    lines += waiting_clients(found) + silent_clients(found) + crashed_mounts(found)
    return lines + saturated(found) + slow_targets(found) + single_copies(found)


def announced(found: MdsStatus, now_ns: int) -> list[str]:
    """The chunkservers whose return an operator has announced, whether or not they are down yet."""
    expected = [target for target in found.map.targets if target.back_by_ns > now_ns and not is_out(target)]
    latest = {target.node: target.back_by_ns for target in sorted(expected, key=lambda target: target.back_by_ns)}
    return [
        f"{node} is expected back by {date(by_ns)}: to end that, run `shoal node resume {node} --back-in 0`"
        for node, by_ns in latest.items()
    ]


def waiting_clients(found: MdsStatus) -> list[str]:
    """Mounts whose calls are paused, by what they are waiting for."""
    waiting = defaultdict[str, list[str]](list)
    for session in found.sessions:
        for wait in () if session.is_silent else session.waits:
            waiting[wait.rpartition(" (")[0] or wait].append(session.client)
    return [
        f"{len(clients)} clients are waiting for {what}"
        if clients[1:]
        else f"client {clients[0]} is waiting for {what}"
        for what, clients in sorted(waiting.items(), key=lambda item: -len(item[1]))[:_SATURATED_NAMED_MAX]
    ]


def silent_clients(found: MdsStatus) -> list[str]:
    silent = [session for session in found.sessions if session.is_silent]
    if not silent:
        return []
    more = f", and {len(silent) - 1} more" if silent[1:] else ""
    remedy = (
        "its client has died or is cut off: if that is gone for good, `shoal session evict` frees the removed files "
        "that it had open or cached"
    )
    return [f"session {silent[0].session} of {silent[0].client} is silent{more}: {remedy}"]


def crashed_mounts(found: MdsStatus) -> list[str]:
    """Mounts whose server has died lately, and that work again. One that stays dead has a silent session."""
    crashed = [session for session in found.sessions if session.crash and not session.is_silent]
    lines = [f"mount {one.client}: {one.crash}: read its log" for one in crashed[:_LOSERS_NAMED_MAX]]
    if others := crashed[_LOSERS_NAMED_MAX:]:
        lines.append(f"the servers of further mounts have died ({len(others)}): see `shoal session list -o json`")
    return lines


def saturated(found: MdsStatus) -> list[str]:
    """Servers for which several clients wait. A single client may have a slow link itself."""
    nodes = {target.id: target.node for target in found.map.targets if target.state is TargetState.UP}
    waiting = {nodes[one.target]: one.waiting_peers for one in found.usage if one.target in nodes}
    busy = sorted((node for node, count in waiting.items() if count > 1), key=lambda node: (-waiting[node], node))
    if not busy:
        return []
    named = ", ".join(f"{node} ({waiting[node]} clients wait)" for node in busy[:_SATURATED_NAMED_MAX])
    more = f" and {len(busy) - _SATURATED_NAMED_MAX} more" if len(busy) > _SATURATED_NAMED_MAX else ""
    return [f"links or disks are saturated on {named}{more}: calls are slower: see `shoal top`, or add chunkservers"]


def slow_targets(found: MdsStatus) -> list[str]:
    """Servers and disks that clients have found much slower than their peers. One client alone may be at fault itself,
    so it is named."""
    nodes = {target.id: target.node for target in found.map.targets if target.state is TargetState.UP}
    reports: defaultdict[tuple[str, int], list[tuple[int, str]]] = defaultdict(list)
    for session in found.sessions:
        for slow in session.slow:
            if slow.target in nodes:
                reports[nodes[slow.target], 0 if slow.is_server else slow.target].append((slow.factor, session.client))
    lines: list[str] = []
    for (node, target), seen in sorted(reports.items()):
        factor, client = median_low(seen)
        how = f"is {factor} times slower than the other {'disks of its server' if target else 'chunkservers'}"
        who = f"{len(seen)} clients" if len(seen) > 1 else f"client {client}"
        if target:
            lines.append(f"target {target} on {node} {how} for {who}: check its disk, or `shoal target drain {target}`")
        else:
            lines.append(f"chunkserver {node} {how} for {who}: check its network link, its disks and its load")
    return lines


def single_copies(found: MdsStatus) -> list[str]:
    """Pools that hold chunks and would lose them with a single disk. An object store keeps copies of its own."""
    used = {group.pool for group in found.map.groups}
    return [
        f"pool {pool.name} keeps one copy of each chunk: a failed disk loses files: with at least two targets, run "
        f"`shoal pool set {pool.name} --replicas 2`"
        for pool in found.map.pools
        if pool.id in used and pool.replicas == pool.data and pool.media != OBJECT_STORE
    ]


def is_missed(target: Target, groups: Counter[TargetId]) -> bool:
    """Whether the target is down or out, and groups need it."""
    return target.state in (TargetState.DOWN, TargetState.OUT) and groups[target.id] > 0


def groups_by_target(map_: ClusterMap) -> Counter[TargetId]:
    """The number of groups that need each target."""
    return Counter(target for group in map_.groups for target in group.holders)


def is_out(target: Target) -> bool:
    return target.state is TargetState.OUT


def full_pools(found: MdsStatus) -> list[str]:
    """Pools that are nearly full, with what frees their space."""
    names = {pool.id: pool.name for pool in found.map.pools}
    return [
        f"pool {names[one.pool]} is {one.percent} % full: {space.advice(found, one.pool)}" for one in found.nearly_full
    ]


def state_of(target: Target) -> str:
    """The state in one word, or two."""
    return f"{target.state.name.lower()}{', draining' if target.draining else ''}"
