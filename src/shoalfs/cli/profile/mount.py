"""`shoal profile MNT`: reads a mount's profile, asks the servers for the time of their disks meanwhile, shows both."""

import errno
import os
import secrets
import signal
from collections.abc import Callable, Mapping
from itertools import starmap
from pathlib import PurePosixPath
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.limits import SATURATED_PERCENT
from shoalfs.base.method import Nothing
from shoalfs.cli.output import print_line, print_table
from shoalfs.cli.readable import limit_name
from shoalfs.fs.base.profile import ATTRIBUTE, END, LAST, LEASE_S, Profile, Spent
from shoalfs.host.connection import LEADER_TIMEOUT_MS, Reach, own_name
from shoalfs.host.mountinfo import Mount
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import CLIENT, GET_MAP, GetMap, TargetState
from shoalfs.transport.rpc.client_pool import Network, open_network
from shoalfs.transport.wire.link_status import DISK_TIME, ServerTime
from shoalfs.transport.wire.session import Hello

_ASK_MS: Final = 10_000
_REMEDIES: Final = {
    errno.EPERM: "only root and the user who mounted it may profile it: for your job, use `shoal profile -- COMMAND`",
    errno.EBUSY: "too many profiles of it are running: wait until one has ended",
    errno.ENODATA: "its process runs an older release: mount it again",
    errno.EOPNOTSUPP: "its process runs an older release: mount it again",
}
_MEANINGS: Final = {
    "kernel": "system CPU time of the mount's process",
    "mount": "user CPU time of the mount's process",
    "metadata": "waiting for the metadata service",
    "data": "waiting for chunkservers",
    "disk": "the servers' disks, for all clients",
}


class _Disks:
    """The servers' sums before and after. A profile is of use without them, so ``trouble`` only says what is
    missing."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._servers: dict[str, str] = {}  # names by address
        self._before: dict[str, ServerTime] = {}
        self._began_s = 0.0
        self.main_percent: dict[str, int] = {}  # by the name of the server; set by :meth:`spent`
        self.trouble = ""

    async def begin(self, reach: Reach) -> None:
        leader = LeaderFinder(self._network, reach.mds, LEADER_TIMEOUT_MS)
        try:
            targets = (await leader.call(GET_MAP, GetMap())).body.targets
        except (ShoalError, UserError) as error:
            self.trouble = str(error)
            return
        up = [target for target in targets if target.state not in (TargetState.DOWN, TargetState.OUT)]
        self._servers = {leader.address: "the metadata leader"} | {target.address: target.node for target in up}
        self._began_s = trio.current_time()
        self._before = await self._ask()

    async def spent(self) -> dict[str, Spent]:
        """Return the time of each server's disks since the start, by its name; not of servers that were restarted."""
        spent, answers = {}, await self._ask()
        passed_s = trio.current_time() - self._began_s
        for address, now in answers.items():
            if (before := self._before.get(address)) is not None and now.requests >= before.requests:
                name = self._servers[address]
                spent[name] = Spent(now.requests - before.requests, now.total_s - before.total_s)
                if 0 < before.main_s <= now.main_s:
                    self.main_percent[name] = _percent(now.main_s - before.main_s, passed_s)
        return spent

    async def _ask(self) -> dict[str, ServerTime]:
        totals = {}

        async def one(address: str) -> None:
            try:
                totals[address] = (await self._network.call(address, DISK_TIME, Nothing(), timeout_ms=_ASK_MS)).body
            except (ShoalError, UserError) as error:
                self.trouble = f"{self._servers[address]}: {error}"

        async with trio.open_nursery() as nursery:
            for address in self._servers:
                nursery.start_soon(one, address)
        return totals


async def run(mount: Mount, reach: Reach, seconds: float, on_begin: Callable[[], None]) -> dict[str, Any]:
    """Profile the mount for ``seconds``, or until SIGINT. Raises UserError, OSError."""
    point, name = mount.point, ATTRIBUTE + secrets.token_hex(8).encode()
    async with open_network(reach.carriers(), Hello(cluster_id=reach.cluster_id, role=CLIENT, name=own_name())) as net:
        disks = _Disks(net)
        await disks.begin(reach)
        with trio.open_signal_receiver(signal.SIGINT) as interrupts:
            await read_attribute(point, name)
            on_begin()
            with trio.move_on_after(seconds):
                while True:
                    with trio.move_on_after(LEASE_S / 5):
                        await anext(interrupts)
                        break
                    await read_attribute(point, name)
        profile = msgspec.json.decode(await read_attribute(point, name + LAST), type=Profile)
        await read_attribute(point, name + END)
        return as_json(mount, profile, await disks.spent(), disks.trouble, disks.main_percent)


async def read_attribute(point: str, name: bytes) -> bytes:
    try:
        return await trio.to_thread.run_sync(os.getxattr, point, name, abandon_on_cancel=True)
    except OSError as error:
        if error.errno in _REMEDIES:
            raise UserError(f"profile: {point}: {_REMEDIES[error.errno]}") from error
        raise


def _percent(busy_s: float, passed_s: float) -> int:
    return min(100, round(100 * busy_s / passed_s)) if passed_s > 0 else 0


def main_thread_row(name: str, percent: int) -> dict[str, Any]:
    return {"name": name, "busy_percent": percent, "is_saturated": percent >= SATURATED_PERCENT}


def mount_thread_row(mount: Mount, profile: Profile) -> dict[str, Any]:
    return main_thread_row(f"the mount {mount.point}", _percent(profile.main_s, profile.passed_s))


def saturation_lines(report: Mapping[str, Any]) -> list[str]:
    return [
        f"The main thread of {row['name']} ran {row['busy_percent']} % of the time: more cores would not help it."
        for row in report["main_threads"]
        if row["is_saturated"]
    ]


def as_json(
    mount: Mount, profile: Profile, disks: Mapping[str, Spent], trouble: str, main_percent: Mapping[str, int]
) -> dict[str, Any]:
    """The profile of one mount, as JSON. Keys are only ever added."""
    called = {method: Spent(*sums) for method, sums in profile.called.items() if sums[0]}
    data = [spent for method, spent in called.items() if method.startswith("chunk.")]
    metadata = [spent for method, spent in called.items() if not method.startswith("chunk.")]
    return {
        "mount": mount.point,
        "passed_ms": _ms(profile.passed_s),
        "parts": [
            {"name": "kernel", "requests": None, "total_ms": _ms(profile.system_s)},
            {"name": "mount", "requests": None, "total_ms": _ms(profile.user_s)},
            _row("metadata", *metadata),
            _row("data", *data),
            _row("disk", *disks.values()) if disks else {"name": "disk", "requests": None, "total_ms": None},
        ],
        "requests": _request_rows(profile.requests),
        "native_requests": _request_rows(profile.native_requests),
        "unanswered": profile.unanswered,
        "native_answers": profile.native,
        "methods": [_row(*item) for item in _slowest(called)],
        "disks": [_row(*item) for item in _slowest(disks)],
        "files": file_rows(mount, profile),
        "main_threads": [mount_thread_row(mount, profile), *starmap(main_thread_row, sorted(main_percent.items()))],
        "held_back": [{"name": name, "total_ms": _ms(held_s)} for name, held_s in sorted(profile.held_s.items())],
        "trouble": trouble,
    }


def _request_rows(requests: Mapping[str, Spent]) -> list[dict[str, Any]]:
    return [_row(kind, spent) | {"longest_ms": _ms(spent.longest_s)} for kind, spent in _slowest(requests)]


def file_rows(mount: Mount, profile: Profile) -> list[dict[str, Any]]:
    return [
        {
            "path": _path(mount, file.path),
            "ino": file.ino,
            "requests": file.spent.requests,
            "total_ms": _ms(file.spent.total_s),
            "longest_ms": _ms(file.spent.longest_s),
            "contended": file.contended and msgspec.structs.asdict(file.contended),
        }
        for file in profile.files
    ]


def _path(mount: Mount, inside: bytes | None) -> str | None:
    """Return a file's path on this machine; None if it is unknown, or a bind mount does not show it."""
    path = PurePosixPath("/", os.fsdecode(inside or b""))
    if inside is None or not path.is_relative_to(mount.root):
        return None
    return str(mount.point / path.relative_to(mount.root))


def _slowest(spent: Mapping[str, Spent]) -> list[tuple[str, Spent]]:
    return sorted(spent.items(), key=lambda item: -item[1].total_s)


def _row(name: str, *spent: Spent) -> dict[str, Any]:
    requests, total_s = sum(one.requests for one in spent), sum(one.total_s for one in spent)
    return {"name": name, "requests": requests, "total_ms": _ms(total_s)}


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 3)


def show(report: Mapping[str, Any]) -> None:
    """Print what :func:`as_json` returns."""
    answered = sum(row["requests"] for row in report["requests"])
    print_line(
        f"{report['mount']}: {answered} requests in {report['passed_ms'] / 1000:.1f} s, {report['native_answers']} "
        f"more answered natively, {report['unanswered']} still in progress"
    )
    print_line()
    print_table(
        ("where", "requests", "time", "mean", ""),
        [(row["name"], *_cells(row), _MEANINGS[row["name"]]) for row in report["parts"]],
    )
    for line in saturation_lines(report):
        print_line(line)
    for row in report["held_back"]:
        print_line(
            f"{limit_name(row['name'])} was held back by its limit for {row['total_ms'] / 1000:.1f} s: "
            "`shoal status MNT` shows yours"
        )
    if report["trouble"]:
        print_line(f"not all disks are counted: {report['trouble']}")
    for title, key in (("request", "requests"), ("answered natively", "native_requests"), ("slowest files", "files")):
        if rows := report[key]:
            print_line()
            print_table(
                (title, "requests", "time", "mean", "longest"),
                [(_label(row), *_cells(row), f"{row['longest_ms']:.2f} ms") for row in rows],
            )
    if rows := [(_label(row), row["contended"]) for row in report["files"] if row["contended"]]:
        print_line()
        print_table(
            ("contended with other clients", "recalls", "waits", "time of all clients"),
            [(label, one["recalls"], one["waits"], f"{one['waited_ms'] / 1000:.2f} s") for label, one in rows],
        )


def _label(row: Mapping[str, Any]) -> str:
    return str(row.get("name") or row["path"] or f"inode {row['ino']}")


def _cells(row: Mapping[str, Any]) -> tuple[str, str, str]:
    requests, total_ms = row["requests"], row["total_ms"]
    return (
        "-" if requests is None else str(requests),
        "-" if total_ms is None else f"{total_ms / 1000:.2f} s",
        f"{total_ms / requests:.2f} ms" if requests else "-",
    )
