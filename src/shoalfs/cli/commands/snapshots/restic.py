"""Runs restic, which takes its repository, password and keys from the environment.

A backup is stored with the tag INCOMPLETE, and loses it only when it is known to be whole. So whatever ends a run, no
backup passes for whole that is not.
"""

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from datetime import datetime
from functools import cache
from typing import Final
from urllib.parse import quote

import msgspec

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.process.progress import say

HOST: Final = "shoalfs"  # instead of the machine's name, so that any machine continues from the last backup
INCOMPLETE: Final = "incomplete"
OVERWRITES_FROM: Final = (0, 17, 1)  # older ones lose hard links that exist, and keep ACLs that the backup lacks
_UNREAD_FILES: Final = 3  # the exit code of a backup that lacks some files
_ANY_CODE: Final = range(256)
_NO_DEVICES: Final = "device-id-for-hardlinks"
_PAUSE_S_MAX: Final = 60


class Backup(msgspec.Struct, frozen=True):
    """A snapshot in the repository. It gets another ``id`` when its tags change."""

    id: str
    time: datetime
    tree: str = ""
    tags: tuple[str, ...] = ()

    @property
    def is_whole(self) -> bool:
        return INCOMPLETE not in self.tags


def _tag(directory: bytes) -> str:
    return f"shoalfs:{quote(directory)}"  # a comma would end it


@cache
def _environment() -> dict[str, str]:
    """Return restic's environment, without the carriage returns of a file from Windows, which a shell keeps."""
    if not {"RESTIC_REPOSITORY", "RESTIC_REPOSITORY_FILE"} & os.environ.keys():
        remedy = "load backup.env as docs/operations/backup.md shows; if Windows saved it, remove its byte order mark"
        raise UserError(f"backup: RESTIC_REPOSITORY is not set: {remedy}")
    if any(value.endswith("\r") for value in os.environ.values()):
        say(r"warning: backup.env has the line ends of Windows: for restic itself, run sed -i 's/\r$//' on it")
    return {name: value.removesuffix("\r") for name, value in os.environ.items()}


def _run(
    *arguments: str, cwd: str | None = None, prints: bool = False, also: Sequence[int] = (), **more: str
) -> subprocess.CompletedProcess[bytes]:
    """Run restic. Its errors and questions go to the terminal. ``also``: other exit codes that are no failure here."""
    program = shutil.which("restic")
    if program is None:
        raise UserError("backup: restic is not installed: apt install restic, or dnf install restic from EPEL")
    env, stdout = _environment() | more, None if prints else subprocess.PIPE
    with subprocess.Popen([program, *arguments], cwd=cwd, env=env, stdout=stdout) as process:
        try:
            output, _ = process.communicate()
        except BaseException:
            process.send_signal(signal.SIGINT)  # then it removes its lock from the repository
            process.communicate()
            raise
    if process.returncode not in (0, *also):
        raise ShoalError(f"backup: restic {arguments[0]} ended with code {process.returncode}: read its message above")
    return subprocess.CompletedProcess(arguments, process.returncode, output)


def version() -> tuple[int, ...]:
    """Return restic's version; empty if it is unknown. Raises ShoalError and UserError, as all functions here do."""
    found = re.match(rb"restic (\d+)\.(\d+)\.(\d+)", _run("version").stdout)
    return tuple(map(int, found.groups())) if found else ()


def unlock(*, may_fail: bool = False) -> None:
    """Remove the locks of killed runs. That of a prune would stop all later commands, at any age."""
    _run("unlock", also=_ANY_CODE if may_fail else ())


def backups(directory: bytes, which: str = "") -> list[Backup]:
    """Return the backups of a directory, or the one with this id; the oldest first."""
    chosen = ("--", which) if which else ("--host", HOST, "--tag", _tag(directory))
    listed = _run("snapshots", "--json", "--no-lock", *chosen)
    try:
        return sorted(msgspec.json.decode(listed.stdout, type=list[Backup] | None) or (), key=lambda one: one.time)
    except msgspec.DecodeError as error:
        raise ShoalError(
            f"backup: restic snapshots: cannot read its output ({error}): install 0.14 or later"
        ) from error


def takes_all(options: Sequence[str]) -> bool:
    """Whether `restic backup` with these options surely stores the files that it is given, and only those."""
    return all(one.startswith("--") and not re.search("exclude|files-from|stdin", one) for one in options)


def back_up(directory: bytes, point: str, beside: str, options: Sequence[str]) -> bool:
    """Store all in ``point``, and the file ``beside`` it as if it were in there. False: some files are unreadable."""
    features = [one for one in _environment().get("RESTIC_FEATURES", "").split(",") if one]
    if version() >= (0, 17) and f"{_NO_DEVICES} ".encode() in _run("features", also=_ANY_CODE).stdout:
        features.insert(0, _NO_DEVICES)  # with another device number, it would store all directories again
    words = ("backup", "--host", HOST, "--tag", _tag(directory), "--tag", INCOMPLETE, *options, ".", f"../{beside}")
    return not _run(*words, cwd=point, prints=True, also=[_UNREAD_FILES], RESTIC_FEATURES=",".join(features)).returncode


def mark_whole(directory: bytes, backup: Backup, timeout_s: float) -> None:
    """Remove the tag that marks a backup as incomplete.

    This needs the repository alone, so it waits for other backups and restores.
    """
    deadline, pause_s, tries_alone = time.monotonic() + timeout_s, 1, 0
    while True:
        _run("tag", "--remove", INCOMPLETE, backup.id, also=_ANY_CODE)  # some failures have the code 0
        if any(one.is_whole and (one.time, one.tree) == (backup.time, backup.tree) for one in backups(directory)):
            return
        unlock()
        tries_alone = 0 if _run("list", "locks", "--no-lock").stdout.strip() else tries_alone + 1
        if tries_alone > 1 or time.monotonic() > deadline:
            remedy = f"read restic's message above, and run `restic tag --remove {INCOMPLETE} {backup.id[:8]}`"
            raise ShoalError(f"backup: {backup.id[:8]} is whole, but cannot be marked so: {remedy}")
        say(f"backup {backup.id[:8]} is stored, and is marked as whole when no other restic uses the repository")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _PAUSE_S_MAX)


def read(backup: Backup, name: str) -> bytes:
    return _run("dump", "--no-lock", backup.id, f"/{name}").stdout


def restore(backup: Backup, target: str, without: str) -> None:
    _run("restore", backup.id, "--target", target, "--exclude", f"/{without}", prints=True)
