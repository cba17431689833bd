"""`shoal backup`: has restic store a snapshot of a directory off site, and restore it with its quotas.

restic reads only the files whose size, times or inode number differ from its last backup of the same path. So the
snapshot is always mounted at the same place, and the leader gives it the same inode numbers.
"""

import hashlib
import os
import re
import secrets
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec
import trio
import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.cli.commands import mount as mounting
from shoalfs.cli.commands.snapshots import backup_settings, backup_survey, restic
from shoalfs.cli.commands.snapshots.backup_device import usual_device
from shoalfs.cli.commands.snapshots.backup_settings import FILE
from shoalfs.cli.commands.snapshots.operating import DIRECTORY_HELP, DirectoryArgument, ask, find
from shoalfs.cli.filesystems import safeguards
from shoalfs.cli.options import ClusterOptions, period_s
from shoalfs.cli.readable import date, period
from shoalfs.host import joined, mountinfo, typed_paths
from shoalfs.host.connection import ClusterChoice, Reach, call
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.client.snapshots import SnapshotClient
from shoalfs.mds.messages import OffSiteBackup, Snapshot
from shoalfs.process import system
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

_MOUNT_S: Final = 30.0
_IN_FILESYSTEM: Final = re.compile(r"([a-z0-9][a-z0-9_-]*):(/(?!/).*)", re.DOTALL)
_OF: Final = "The directory that was backed up, by its path then; NAME:/PATH if that was in another filesystem."


def _key(filesystem: str, path: bytes) -> bytes:
    """What names the backups of a directory. The filesystems of a cluster share a repository, and have equal paths."""
    return path if filesystem in ("", FIRST) else filesystem.encode() + b":" + path


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]


@app.command()
def run(
    cluster: ClusterOptions,
    directory: Annotated[str, typer.Argument(metavar="[DIR]", help=DIRECTORY_HELP)] = "/",
    max_age: Annotated[
        str, typer.Option(metavar="TIME", help="At this age the backup is overdue, and `shoal status` is degraded.")
    ] = "2d",
    option: Annotated[
        list[str] | None,
        typer.Option("--restic", metavar="OPTION", help="For `restic backup`, as in --restic=--exclude=*.tmp."),
    ] = None,
) -> None:
    """Take a snapshot, store it with its quotas in the repository that RESTIC_REPOSITORY names, and remove it. Needs
    root, and an operator's rights. Exit code 1 if a file could not be read. Until it is whole, a backup has the tag
    "incomplete". / covers each filesystem of the cluster, unless --filesystem names one."""
    max_age_s = period_s("backup run: --max-age", max_age)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that snapshot and mount are removed
    _for_each(directory, cluster, lambda reach, path: _back_up(cluster, reach, path, max_age_s, option or ()))


def _for_each(directory: str, cluster: ClusterChoice, work: Callable[[Reach, bytes], None]) -> None:
    """Call ``work`` for each filesystem that ``directory`` stands for, with its path there. The root of the cluster
    stands for all, so that a timer also covers those that are added later."""
    typed = typed_paths.read_path(directory)
    if typed.mount is None and os.path.normpath(typed.path) == "/":
        safeguards.for_each(cluster, lambda reach, _: work(reach, b"/"))
    else:
        work(*find(directory, cluster))


def _back_up(cluster: ClusterChoice, reach: Reach, path: bytes, max_age_s: int, options: Sequence[str]) -> None:
    restic.unlock()  # a wrong password shows before anything is done
    key, config = _key(reach.filesystem, path), reach.config or cluster.config
    work = Path(StateDir(cluster.state).for_mounts.path, "backup", _digest(key))
    directory = os.fsdecode(key)
    with _only_run(work, directory):
        with ExitStack() as stack:
            snapshot = stack.enter_context(_snapshot(reach, path))
            quotas = call(reach, partial(backup_settings.quotas_below, directory=path))
            point = stack.enter_context(_mounted(snapshot, str(work / "files"), reach, config, cluster.state))
            backup = _store(key, point, snapshot, quotas, options)
        restic.mark_whole(key, backup, max_age_s)
    ask(reach, "backup", lambda snapshots: snapshots.note_backup(OffSiteBackup(path, snapshot.created_ns, max_age_s)))
    say(f"{directory} is backed up as of {date(snapshot.created_ns)}; overdue after {period(1000 * max_age_s)}")


def _store(
    key: bytes, point: str, snapshot: Snapshot, quotas: list[backup_settings.SavedQuota], options: Sequence[str]
) -> restic.Backup:
    """Have restic store a mounted snapshot. Raises ShoalError unless the backup is whole."""
    what = f"backup: {os.fsdecode(key)}"
    if os.path.lexists(f"{point}/{FILE}"):
        raise UserError(f"{what}: it has a file {FILE}, as `restic restore` leaves it: remove that")
    survey, problems = trio.run(backup_survey.survey, point)
    if not restic.takes_all(options):  # restic reports those that are not excluded
        survey.digest, problems = "", []
    for problem in problems:
        say(f"failed: {problem}")
    settings = msgspec.json.encode(backup_settings.of_snapshot(point, snapshot.name, quotas, survey))
    Path(point).with_name(FILE).write_bytes(settings)
    if not restic.back_up(key, point, FILE, options) or problems:
        raise ShoalError(f"{what}: the backup lacks the files that are named above: run `shoal fsck`")
    for backup in reversed(restic.backups(key)):  # another machine may have stored one meanwhile
        if not backup.is_whole and restic.read(backup, FILE) == settings:
            return backup
    raise ShoalError(f"{what}: restic has stored no backup: check the options of --restic")


@contextmanager
def _only_run(work: Path, directory: str) -> Iterator[None]:
    work.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    work.mkdir(mode=0o700, exist_ok=True)
    with open(work / "lock", "ab") as lock:
        if not system.lock(lock.fileno()):
            raise UserError(f"backup: {directory}: another backup of it runs on this machine: wait for its end")
        yield


@contextmanager
def _snapshot(reach: Reach, path: bytes) -> Iterator[Snapshot]:
    """Take a snapshot for the length of the block. Also remove one that a killed backup of this machine has left."""
    prefix = f"backup-{_digest(socket.gethostname().encode() + path)}-"

    async def remove_ours(snapshots: SnapshotClient) -> None:
        for one in (await snapshots.all()).snapshots:
            if one.is_for_backup and one.name.startswith(prefix):
                await snapshots.remove(one)

    name, what = prefix + secrets.token_hex(4), f"backup: {os.fsdecode(path)}"
    ask(reach, what, remove_ours)
    try:
        snapshot = ask(reach, what, lambda snapshots: snapshots.take(path, name, is_for_backup=True))
        for writes in snapshot.missing:
            say(f"warning: {what} may lack writes: {writes}: run it again when that is resolved")
        yield snapshot
    finally:
        ask(reach, what, remove_ours)


@contextmanager
def _mounted(snapshot: Snapshot, point: str, reach: Reach, config: str | None, state: str | None) -> Iterator[str]:
    """The machine's own mount settings stay out: its metrics port is in use, and its cache is for jobs."""
    if mountinfo.mounted_at(point, mountinfo.mounts()) is not None:
        mounting.umount(point, lazy=True, config=config, state=state)
    os.makedirs(point, mode=0o700, exist_ok=True)
    options = f"snapshot={snapshot.name},subdir=,metrics=,cache=,cache_size=0,cache_group="
    arguments = ["mount", ",".join(reach.mds), point, "-o", options, "--state", StateDir(state).path]
    if config := config or joined.config_with(reach.mds):
        arguments += ["--config", os.path.abspath(config)]
    with usual_device():
        mounting.mount_in_background(arguments, point, StateDir(state), _MOUNT_S)
    try:
        yield point
    finally:
        mounting.umount(point, config=config, state=state)


@app.command()
def restore(
    cluster: ClusterOptions,
    target: Annotated[str, typer.Argument(metavar="TARGET", help="An empty directory in a mount, or its mount point.")],
    of: Annotated[str, typer.Option(metavar="DIR", help=_OF)] = "/",
    which: Annotated[
        str,
        typer.Option("--id", metavar="ID", help="One from `restic snapshots`, instead of the newest whole one of DIR."),
    ] = "",
    overwrite: Annotated[bool, typer.Option("--overwrite", help="TARGET may have files; needs restic 0.17.1.")] = False,
) -> None:
    """Restore a backup from the repository that RESTIC_REPOSITORY names: files, owners, ACLs, links and quotas. Needs
    root, and an operator's rights. Exit code 1 if anything is missing."""
    if overwrite:
        typed_paths.check_not_root("backup restore", target)
    _, real = typed_paths.read_mounted(target)
    reach, path = find(real, cluster)
    ask(reach, f"backup restore: {target}", lambda snapshots: snapshots.directory(path))
    if os.listdir(real):
        if not overwrite:
            raise UserError(f"backup restore: {target}: it is not empty: name a new directory, or add --overwrite")
        if restic.version() < restic.OVERWRITES_FROM:
            remedy = "name an empty directory, or put a release from restic.net first on PATH"
            raise UserError(f"backup restore: --overwrite: restic before 0.17.1 would lose links and ACLs: {remedy}")
    backup = _choose(reach.filesystem, of, which)
    settings = backup_settings.decode(restic.read(backup, FILE))
    failures = _restore_files(backup, settings, real)
    failures += call(reach, partial(backup_settings.set_quotas, settings=settings, directory=path))
    for failure in failures:
        say(f"failed: {failure}")
    say(f"restored backup {backup.id[:8]} of {backup.time:%Y-%m-%d %H:%M:%S}; for data sets run `shoal dataset seal`")
    if failures:
        raise typer.Exit(1)


def _choose(filesystem: str, of: str, which: str) -> restic.Backup:
    restic.unlock(may_fail=True)  # its keys may only allow reading
    path = of.removeprefix(typed_paths.SCHEME)
    if named := _IN_FILESYSTEM.fullmatch(of):
        filesystem, path = named.groups()
    found = restic.backups(_key(filesystem, b"/" + os.fsencode(os.path.normpath(path or "/")).strip(b"/")), which)
    if not found:
        raise UserError(f"backup restore: {which or of}: the repository has no such backup: see `restic snapshots`")
    backup = max(found, key=lambda one: (one.is_whole, one.time))
    if (newest := found[-1]).time > backup.time:
        say(
            f"warning: the backup of {newest.time:%Y-%m-%d %H:%M:%S} is newer, but incomplete: see --id {newest.id[:8]}"
        )
    return backup


def _restore_files(backup: restic.Backup, settings: backup_settings.Settings, target: str) -> list[str]:
    """Restore the files of a backup into ``target``. Returns what has failed."""
    had_files = bool(os.listdir(target))
    trio.run(partial(backup_settings.apply_to_top, settings, target, is_filled=False))
    restic.restore(backup, target, FILE)
    failures = trio.run(backup_survey.correct, target, settings.survey)
    trio.run(partial(backup_settings.apply_to_top, settings, target, is_filled=True))
    if not backup.is_whole:
        return [*failures, "this backup is incomplete: take the files that it lacks from an older one, with --id"]
    wrong = trio.run(partial(backup_survey.verify, target, settings.survey, may_have_more=had_files))
    if wrong is None:
        say("note: the tree is not compared with the backup: that excludes files or is of 0.4.0, or TARGET had others")
    return [*failures, *(wrong or ())]


@app.command()
def untrack(cluster: ClusterOptions, directory: DirectoryArgument) -> None:
    """Stop showing the age of a directory's last backup, and warning of it. The backups stay in the repository."""

    def forget(reach: Reach, path: bytes) -> None:
        ask(reach, "backup untrack", lambda snapshots: snapshots.note_backup(OffSiteBackup(path, 0)))

    _for_each(directory, cluster, forget)
