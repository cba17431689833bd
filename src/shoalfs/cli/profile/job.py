"""`shoal profile -- COMMAND`: runs a job, while the mounts record its requests and its threads are sampled.

Once the job runs, no failure of the profile ends it.
"""

import os
import secrets
import socket
import struct
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, Final

import msgspec
import trio

from shoalfs.base.cgroups import own_job
from shoalfs.base.errors import UserError
from shoalfs.base.job_names import all_of_user
from shoalfs.cli.profile import signals, threads, verdict
from shoalfs.cli.profile.mount import read_attribute, saturation_lines
from shoalfs.cli.readable import size
from shoalfs.fs.base.profile import END, JOB, LAST, Profile, socket_name
from shoalfs.host.mountinfo import Mount
from shoalfs.process import umask

_POLL_S: Final = 1.0
_ANSWER_S: Final = 10.0
_ANSWER_BYTES_MAX: Final = 65_536
_SAMPLE_S: Final = 0.01
_SAMPLING_SHARE: Final = 0.03  # of one core, at most: a job with many threads is sampled less often
_FILES_SHOWN: Final = 5
_SOURCES: Final = {
    "memory": "memory (with local files and pipes)",
    "node_cache": "the node's cache",
    "chunkservers": "chunkservers",
    "metadata": "the metadata service (small files)",
    "cold_tier": "the cold tier",
}


class _Mounts:
    """The job's profiles. ``troubles``: why that of a mount is missing or incomplete."""

    def __init__(self) -> None:
        self._name = JOB + secrets.token_hex(8).encode()
        self._links: dict[Mount, trio.socket.SocketType] = {}  # of mounted data sets
        self.profiles: dict[Mount, Profile] = {}
        self.troubles: dict[Mount, str] = {}

    async def read_all(self, mounts: Sequence[Mount], suffix: bytes = b"") -> None:
        async with trio.open_nursery() as nursery:
            for mount in mounts:
                nursery.start_soon(self._read_in_time, mount, suffix)

    async def follow(self, mount: Mount) -> None:
        """Poll a mount's profile. There is no time limit, so a mount that hangs holds only one thread."""
        while True:
            await trio.sleep(_POLL_S)
            await self._read(mount, b"")

    async def _read_in_time(self, mount: Mount, suffix: bytes) -> None:
        with trio.move_on_after(_ANSWER_S):
            await self._read(mount, suffix)
            return
        self.troubles[mount] = f"{mount.point}: no answer within {_ANSWER_S:g} s: see `shoal status`"

    async def _read(self, mount: Mount, suffix: bytes) -> None:
        try:
            answer = await (
                self._ask_socket(mount) if mount.dataset else read_attribute(mount.point, self._name + suffix)
            )
            profile = msgspec.json.decode(answer, type=Profile)
            if suffix == LAST and not mount.dataset:
                await read_attribute(mount.point, self._name + END)
        except UserError as error:
            self.troubles[mount] = str(error).removeprefix("profile: ")
        except OSError as error:
            self.troubles[mount] = f"{mount.point}: {error.strerror}"
        else:
            if profile.passed_s < self.profiles.get(mount, profile).passed_s:
                self.troubles[mount] = f"{mount.point}: its profile began again, after a pause or a restart"
            self.profiles[mount] = profile

    async def _ask_socket(self, mount: Mount) -> bytes:
        """Any user could take the socket's name, so only root is believed."""
        with suppress(OSError):
            if (link := self._links.get(mount)) is None:
                link = self._links[mount] = trio.socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                await link.connect(socket_name(mount.point))
            _, uid, _ = struct.unpack("iII", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if uid == 0 and await link.send(b"?") and (answer := await link.recv(_ANSWER_BYTES_MAX)):
                return answer
        raise UserError(f"{mount.point}: the process of this data set cannot be asked from here: see `shoal ui`")

    def close(self) -> None:
        for link in self._links.values():
            link.close()


async def run(command: Sequence[str], mounts: Sequence[Mount]) -> dict[str, Any]:
    """The report, with the job's ``exit_code`` as a shell has it. Raises UserError if the job was not started."""
    if not threads.is_supported():
        raise UserError("profile: this kernel does not show what threads wait for: use `shoal profile MNT`")
    with closing(_Mounts()) as watched:
        return await _run(command, mounts, watched)


async def _run(command: Sequence[str], mounts: Sequence[Mount], watched: _Mounts) -> dict[str, Any]:
    widest_last = sorted(mounts, key=lambda mount: len(mount.root))[::-1]  # bind mounts share one process
    await watched.read_all(list({mount.device: mount for mount in widest_last}.values()))
    if not watched.profiles and not any(mount.dataset for mount in mounts):
        why = "; ".join(watched.troubles.values()) or "this machine has no mount of shoalfs: run it where the job reads"
        raise UserError(f"profile: {why}")
    shows_waits = await trio.to_thread.run_sync(threads.shows_waits)
    with signals.receiver() as received, closing(signals.Witness()) as witness:
        try:
            async with trio.open_nursery() as nursery:
                for mount in watched.profiles:
                    nursery.start_soon(watched.follow, mount)
                job = _start(command)
                nursery.start_soon(signals.pass_on, received, witness, job)
                sampler = threads.Sampler(job.pid, mounts, time.monotonic(), shows_waits=shows_waits)
                code, waits = await trio.to_thread.run_sync(_sample_until_end, job, sampler)
                nursery.cancel_scope.cancel()
        finally:
            await watched.read_all(list(watched.profiles), LAST)
    ending = {"exit_code": code if code >= 0 else 128 - code, "troubles": list(watched.troubles.values())}
    own = own_job(), all_of_user(os.geteuid())
    return verdict.report(waits, watched.profiles, is_complete=not watched.troubles, own=own) | ending


def _start(command: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start the job, with the user's umask and descriptors."""
    try:
        with umask.for_others():
            return subprocess.Popen(command, close_fds=False)
    except OSError as error:
        raise UserError(f"profile: {command[0]}: {error.strerror}: name a program after --") from error


def _sample_until_end(job: subprocess.Popen[bytes], sampler: threads.Sampler) -> tuple[int, verdict.Waits]:
    while os.waitid(os.P_PID, job.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        began_s = time.thread_time()
        sampler.sample(time.monotonic())
        time.sleep(max(_SAMPLE_S, (time.thread_time() - began_s) / _SAMPLING_SHARE))
    before_bytes = threads.read_bytes()
    code = job.wait()
    return code, sampler.waits(time.monotonic(), threads.read_bytes() - before_bytes)


def _file_line(row: Mapping[str, Any]) -> str:
    note = "  (contended: {recalls:,} recalls, {waits:,} waits)".format(**row["contended"]) if row["contended"] else ""
    return f"{row['total_ms'] / 1000:8.2f} s  {row['path'] or 'inode ' + str(row['ino'])}{note}"


def lines(report: Mapping[str, Any]) -> list[str]:
    """What :func:`run` returns, for people; the verdict comes last."""
    passed_s, waited_s = report["passed_ms"] / 1000, report["waited_ms"] / 1000
    waited = f"{'was seen to wait' if report['cause'] == 'unknown' else 'waited'} {waited_s:.1f} s"
    found = ["", f"The job ran {passed_s:.1f} s and {waited} for storage ({report['waited_percent']} %)."]
    if sources := [f"{size(n):>10}  {_SOURCES[name]}" for name, n in report["source_bytes"].items() if n]:
        found += ["", "Its bytes came from:", *sources]
    if files := [row for row in report["files"][:_FILES_SHOWN] if row["total_ms"] >= 5]:
        found += ["", "Its requests took longest for:"]
        found += map(_file_line, files)
    found += ["", *(f"Not counted in full: {trouble}" for trouble in report["troubles"])]
    note = "    # needs an operator's rights" * (report["command"] in ("shoal ui", "shoal top"))
    command = [f"  {report['command']}{note}"] if report["command"] else []
    return [*found, *saturation_lines(report), report["finding"], report["advice"], *command]
