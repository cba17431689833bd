"""`shoal rm`: removes trees without a system call for each name."""

import errno
import os
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Annotated, Final, NamedTuple

import trio
import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import connect_async
from shoalfs.client.removal import Report, refuse_mounts, remove
from shoalfs.host import typed_paths
from shoalfs.host.typed_paths import TypedPath
from shoalfs.process.progress import Meter, say

# Any other error is of the cluster or the mount, and would come again for each path.
_OF_ONE_PATH: Final = frozenset(
    {errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP, errno.ENAMETOOLONG, errno.EROFS, errno.ESTALE, errno.EBUSY}
)


def rm(
    cluster: ClusterOptions,
    paths: Annotated[
        list[str] | None, typer.Argument(metavar="PATH...", help=f"Directories or files {typed_paths.HELP_NOT_BARE}.")
    ] = None,
    _: Annotated[bool, typer.Option("--recursive", "-r", "-R", help="As for rm(1); it is always on.")] = False,
    force: Annotated[bool, typer.Option("--force", "-f", help="A path that does not exist is no failure.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", "-n", help="Only count what would go, and list what the permissions keep.")
    ] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Remove directories with everything in them, with your permissions. The trash and snapshots keep files as after
    `rm -r`. After an interruption, run it again. Exit code 1 if anything is left."""
    if not paths and not force:
        raise UserError("rm: no path is given: name a directory or file")
    named = _outermost([_read(text) for text in paths or ()])
    config = cluster.config
    for path in {one.mount: one for one in named}.values():
        chosen = cluster.at(path)
        config = config if path.mount else chosen.config
    run = _Run(is_forced=force, is_dry=dry_run, lists=dry_run and output is not Format.JSON)
    by_mount = run.by_mount(named)

    async def remove_all() -> None:
        for point, trees in by_mount.items():
            connecting = (
                connect_async(point, label="rm")
                if point
                else connect_async(cluster.mds, config=config, state=cluster.state, label="rm")
            )
            async with connecting as client:
                for tree in trees:
                    await run.remove(client, tree)

    report = run.report
    try:
        with run.meter:
            trio.run(remove_all)
    except BaseException:
        if not dry_run and (report.files or report.directories):
            say(f"at least {_counts(report)} were removed so far; the same command with -f goes on from there")
        raise
    if output is Format.JSON:
        print_json(as_json(report))
    else:
        removed, failed = ("would be removed", "would fail") if dry_run else ("removed", "failed")
        say(f"{_counts(report)} {removed}, {report.failed} {failed}")
    if report.failed:
        raise typer.Exit(1)


def as_json(report: Report) -> dict[str, int]:
    return {"files": report.files, "directories": report.directories, "failed": report.failed}


def _counts(report: Report) -> str:
    return f"{report.files} files and {report.directories} directories"


def _read(text: str) -> TypedPath:
    """A symlink is meant itself, also with a slash behind it. Raises UserError."""
    if text and os.path.basename(text.removeprefix(typed_paths.SCHEME).rstrip("/")) in ("", ".", ".."):
        raise UserError(f"rm: {text}: the root, . and .. are not removed: give the directory's name")
    found = typed_paths.read_path(text.rstrip("/"), follow=False, may_be_bare=False)
    if found.mount is not None and found.mount.is_read_only:
        raise UserError(f"rm: {text}: its mount is read-only: name it in a writable one, or as shoal://PATH")
    return found


def _outermost(paths: Sequence[TypedPath]) -> list[TypedPath]:
    """The paths, each once, without those that lie below another.

    Only paths in mounts are resolved, so that this can be known.
    """
    unique = {one.local or typed_paths.SCHEME + one.path: one for one in paths}
    return [one for one in unique.values() if not any(str(up) in unique for up in PurePosixPath(one.local).parents)]


class _Tree(NamedTuple):
    """A tree to remove.

    ``ino`` is what the kernel has under the typed path, which may be relative to a directory that has moved.
    """

    path: TypedPath
    ino: int | None


class _Run:
    """One call of the command. ``lists``: print the counts of each path."""

    def __init__(self, *, is_forced: bool, is_dry: bool, lists: bool) -> None:
        self._is_forced, self._lists = is_forced, lists
        self._text = ""  # of the path that is being removed
        self.meter = Meter("counting" if is_dry else "removing", "names")
        self.report = Report(self.meter.advance, self._say_failed, is_dry)

    def by_mount(self, paths: Sequence[TypedPath]) -> dict[str, list[_Tree]]:
        """Return the trees that may be removed, by mount point; it is empty for the cluster of the options."""
        found: dict[str, list[_Tree]] = {}
        for path in paths:
            self._text, ino = path.text, None
            try:
                if path.mount is not None:
                    ino = os.lstat(path.text).st_ino
                    refuse_mounts(path.local)
            except OSError as error:
                self._note(error)
            else:
                found.setdefault("" if path.mount is None else path.mount.point, []).append(_Tree(path, ino))
        return found

    async def remove(self, client: AsyncClient, tree: _Tree) -> None:
        self._text, report = tree.path.text, self.report
        files, directories = report.files, report.directories
        try:
            await remove(client, tree.path.of_client, report, tree.ino)
        except OSError as error:
            self._note(error)
            return
        if self._lists:
            print_line(f"{self._text}: {report.files - files} files and {report.directories - directories} directories")

    def _note(self, error: OSError) -> None:
        if error.errno not in _OF_ONE_PATH:
            raise error
        if not (self._is_forced and error.errno in (errno.ENOENT, errno.ENOTDIR)):
            self.report.failed += 1
            mounted = f": {error.filename}" if error.errno == errno.EBUSY and error.filename else ""
            self._say_failed(b"", f"{error.strerror}{mounted}")

    def _say_failed(self, below: bytes, why: str) -> None:
        path = os.path.join(self._text, os.fsdecode(below)) if below else self._text
        say(f"{'would fail' if self.report.is_dry else 'failed'}: {path}: {why}")
