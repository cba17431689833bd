"""Runs restic, which takes its repository, password and keys from the environment."""

import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from datetime import datetime
from typing import Final
from urllib.parse import quote

import msgspec

from shoalfs.base.errors import ShoalError, UserError

HOST: Final = "shoalfs"  # instead of the machine's name, so that any machine continues from the last backup
INCOMPLETE: Final = "incomplete"
_UNREAD_FILES: Final = 3  # the exit code of a backup that lacks some files


class Backup(msgspec.Struct, frozen=True):
    """A snapshot in the repository."""

    id: str
    time: datetime
    tags: tuple[str, ...] = ()


def _tag(directory: bytes) -> str:
    return f"shoalfs:{quote(directory)}"  # a comma would end it


def _run(
    *arguments: str, cwd: str | None = None, prints: bool = False, also: int = 0
) -> "subprocess.CompletedProcess[bytes]":
    """Its errors and questions go to the terminal. ``also``: another exit code that is no failure here."""
    program = shutil.which("restic")
    if program is None:
        raise UserError("backup: restic is not installed: apt install restic")
    if not {"RESTIC_REPOSITORY", "RESTIC_REPOSITORY_FILE"} & os.environ.keys():
        raise UserError("backup: RESTIC_REPOSITORY is not set: see docs/operations/backup.md")
    with subprocess.Popen([program, *arguments], cwd=cwd, stdout=None if prints else subprocess.PIPE) as process:
        try:
            output, _ = process.communicate()
        except BaseException:
            process.send_signal(signal.SIGINT)  # then it removes its lock from the repository
            process.communicate()
            raise
    if process.returncode not in (0, also):
        raise ShoalError(f"backup: restic {arguments[0]} ended with code {process.returncode}: read its message above")
    return subprocess.CompletedProcess(arguments, process.returncode, output)


def backups(directory: bytes, which: str = "") -> list[Backup]:
    """Those of a directory, or the one with this id; the oldest first. Raises ShoalError and UserError, as all here."""
    listed = _run("snapshots", "--json", *(("--", which) if which else ("--host", HOST, "--tag", _tag(directory))))
    try:
        return sorted(msgspec.json.decode(listed.stdout, type=list[Backup] | None) or (), key=lambda one: one.time)
    except msgspec.DecodeError as error:
        raise ShoalError(
            f"backup: restic snapshots: cannot read its output ({error}): install 0.14 or later"
        ) from error


def back_up(directory: bytes, point: str, beside: str, options: Sequence[str]) -> bool:
    """Store all in ``point``, and the file ``beside`` it as if it were in there. False: some files are unreadable."""
    ours = ("--host", HOST, "--tag", _tag(directory))
    if not _run("backup", *ours, *options, ".", f"../{beside}", cwd=point, prints=True, also=_UNREAD_FILES).returncode:
        return True
    _run("tag", "--add", INCOMPLETE, backups(directory)[-1].id)
    return False


def read(backup: Backup, name: str) -> bytes:
    return _run("dump", backup.id, f"/{name}").stdout


def restore(backup: Backup, target: str, without: str) -> None:
    _run("restore", backup.id, "--target", target, "--exclude", f"/{without}", prints=True)
