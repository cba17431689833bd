"""``mount.shoal``: the program that mount(8) runs for ``mount -t shoal SOURCE TARGET`` and for a line of fstab(5).

    mount.shoal SOURCE TARGET [-sfnv] [-N NAMESPACE] [-t TYPE] [-o OPTIONS]

SOURCE is a cluster that this machine has joined ("NAME:", "NAME:/directory", "NAME/FILESYSTEM:"), the addresses of
metadata nodes ("tcp:a:7400,tcp:b:7400", "unix:/path"), or the absolute path of a configuration file. `shoal mount -d`
does the work; this module only translates the arguments and exit codes of mount(8) (0 done, 1 wrong use, 32 not
mounted). The option ``wait=S`` is its ``--wait``. With ``dataset=NAME:TAG`` it is `shoal dataset mount`.

A remount changes what the kernel enforces for the mount point: ``ro``, ``noexec``, ``nosymfollow``. The mount's process
keeps its options; they are noted beside its session's file, so that a remount with others can be refused.
"""

import getopt
import shlex
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.snapshot_numbers import path_of
from shoalfs.cli.output import print_line
from shoalfs.host import joined, mount_helper_link, mountinfo, mountpoint, shutdown_order
from shoalfs.host.connection import locate
from shoalfs.host.mount_options import ALL, known_options, parse_options
from shoalfs.host.state_dir import StateDir
from shoalfs.process.config import by_key, load
from shoalfs.process.progress import say

_WRONG_USE, _NOT_MOUNTED = 1, 32
_USAGE: Final = "mount.shoal: expected SOURCE TARGET [-sfnv] [-o OPTIONS]: see mount(8)"
_OF_KERNEL: Final = {"mount.read_only": "ro", "mount.no_exec": "noexec", "mount.no_symfollow": "nosymfollow"}
_MOUNT_AGAIN: Final = "unmount it and mount it again"


@dataclass(frozen=True, slots=True)
class MountRequest:
    """What mount(8) requests. ``fake``: only check; ``sloppy``: ignore unknown options."""

    source: str
    target: str
    options: str = ""
    fake: bool = False
    sloppy: bool = False
    verbose: bool = False


def parse_arguments(arguments: Sequence[str]) -> MountRequest:
    """Parse the arguments that mount(8) passes to its helper. Raises UserError."""
    try:
        flags, places = getopt.gnu_getopt(list(arguments), "sfnvo:t:N:")
    except getopt.GetoptError as error:
        raise UserError(f"mount.shoal: {error.msg}: see mount(8)") from None
    if len(places) != 2:
        raise UserError(_USAGE)
    chosen = dict(flags)
    if "-N" in chosen:
        raise UserError("mount.shoal: -N: other mount namespaces are not supported: use nsenter(1)")
    options = ",".join(value for flag, value in flags if flag == "-o")
    return MountRequest(places[0], places[1], options, "-f" in chosen, "-s" in chosen, "-v" in chosen)


def command(request: MountRequest) -> list[str]:
    """The arguments of ``shoal`` for this mount. Raises UserError for an unknown option."""
    given = request.options.split(",")
    waits = [f"--{option}" for option in given if option.startswith("wait=")]
    switches = [f"--{one}" for one in ("preload", "o-direct") if one in given and _dataset(request) is not None]
    given = [option for option in given if f"--{option}" not in switches]
    options = ",".join(option for option in given if not option.startswith(("wait=", "dataset=")))
    options = known_options(options) if request.sloppy else options
    parse_options(options)
    words = [*waits[-1:], *(["-o", options] if options else [])]
    if (version := _dataset(request)) is not None:
        cluster = "--config" if request.source.startswith("/") else "--source"
        return ["dataset", "mount", *words, *switches, cluster, request.source, "--", version, request.target]
    words = ["mount", "-d", *words]
    if request.source.startswith("/"):
        return [*words, "--config", request.source, request.target]
    return [*words, request.source, request.target]


def _dataset(request: MountRequest) -> str | None:
    named = [option.removeprefix("dataset=") for option in request.options.split(",") if option.startswith("dataset=")]
    return named[-1] if named else None


def _is_version(mounted: mountinfo.Mount, version: str) -> bool:
    """A tag counts as any version of its data set: it may have moved since."""
    from shoalfs.datasets.catalog import Reference

    try:
        wanted = Reference.parse(version)
    except ValueError as error:
        raise UserError(f"mount: -o dataset: {error}") from None
    directory, digest = mounted.dataset or ("", "")
    return directory == wanted.directory and digest.startswith(wanted.digest)


def is_mounted(request: MountRequest) -> bool:
    """Whether the same is mounted there already, and responds. mount(8) cannot detect that: in its table the
    source has another name than in fstab."""
    point = mountpoint.absolute(request.target)
    mounted = mountinfo.mounted_at(point, mountinfo.mounts())
    if mounted is not None and (version := _dataset(request)) is not None:
        return _is_version(mounted, version)
    if mounted is not None and ALL in request.options.split(","):
        return mounted.cluster_of_all == joined.name_of(_config_and_subdir(request.source)[0] or "")
    if mounted is None or not mounted.is_shoal:
        return False
    config, subdir = _config_and_subdir(request.source)
    wanted = load(config, parse_options(known_options(request.options)))
    mds = locate(None, config, None).mds if config else request.source.removeprefix(mountinfo.SOURCE_PREFIX).split(",")
    # The addresses of a joined cluster change while it is mounted.
    is_same = joined.config_with(mounted.mds) == config if wanted.cluster.directory else tuple(mds) == mounted.mds
    return (
        is_same
        and _directory(subdir or wanted.mount.subdir, wanted.mount.snapshot).strip("/") == mounted.subdir.strip("/")
        and mountpoint.condition(point) is mountpoint.Condition.SHOAL
    )  # fmt: skip


def _directory(subdir: str, snapshot: str) -> str:
    return path_of(snapshot, subdir) if snapshot else subdir


def _config_and_subdir(source: str) -> tuple[str | None, str]:
    return joined.split_source(source) or (source if source.startswith("/") else None, "")


def _note_of(target: str) -> Path:
    return Path(StateDir().session_file(mountpoint.absolute(target))).with_suffix(".options")


def _note_options(request: MountRequest) -> None:
    if _note_of(request.target).with_suffix(".session").exists():  # else the mount could write nothing there either
        try:
            _note_of(request.target).write_text(request.options, errors="surrogateescape")
        except OSError as error:
            say(f"{request.target}: a remount will be refused: {error.filename}: {error.strerror}")


def remount_flags(request: MountRequest) -> list[str]:
    """The flags that the mount point is to have. Raises UserError if anything else would have to change."""
    command(request)
    if ALL in request.options.split(","):
        raise UserError(f"remount: {request.target}: it has several filesystems: {_MOUNT_AGAIN}")
    if _dataset(request) is not None:
        raise UserError(f"remount: {request.target}: a data set keeps its version and options: {_MOUNT_AGAIN}")
    if not is_mounted(request):
        raise UserError(
            f"remount: {request.target}: {request.source} is not mounted there, or does not answer: mount it"
        )
    try:
        noted = _note_of(request.target).read_text(errors="surrogateescape")
    except OSError:
        raise UserError(f"remount: {request.target}: it was not mounted by mount(8): {_MOUNT_AGAIN}") from None
    config, _ = _config_and_subdir(request.source)
    first, wanted = (by_key(load(config, parse_options(known_options(text)))) for text in (noted, request.options))
    fixed = wanted.keys() - _OF_KERNEL.keys() | ({"mount.read_only"} if first["mount.read_only"] else set())
    if changed := sorted(key for key in fixed if wanted[key] != first[key]):
        raise UserError(f"remount: {request.target}: {', '.join(changed)} cannot be changed: {_MOUNT_AGAIN}")
    return ["nosuid", "nodev", *(flag for key, flag in _OF_KERNEL.items() if wanted[key])]


def _remount(request: MountRequest) -> int:
    """Change the flags of an existing mount. Raises UserError."""
    flags = ",".join(["remount", "bind", *remount_flags(request)])
    # With a source, mount(8) adds no options from fstab; with -i it does not run this program again.
    words = ["mount", "-i", *(["-f"] if request.fake else []), "-o", flags, "--", "none", request.target]
    return _NOT_MOUNTED if subprocess.run(words, stdin=subprocess.DEVNULL, check=False).returncode else 0


def _link_umount_helper() -> None:
    """An installation that was upgraded has only the link for mount(8), and systemd unmounts by umount(8)."""
    if shutdown_order.has_systemd():
        try:
            mount_helper_link.link_umount_helper()
        except (OSError, UserError) as error:
            say(f"umount will not wait until files are committed, but `shoal umount` does: {error}")


def mount(arguments: Sequence[str], shoal: Callable[[Sequence[str]], int]) -> int:
    """Mount with ``shoal``, which runs one command and returns its exit code. Returns the exit code for mount(8)."""
    try:
        request = parse_arguments(arguments)
        if "remount" in (options := request.options.split(",")):
            return _remount(replace(request, options=",".join(option for option in options if option != "remount")))
        words = command(request)
        already = is_mounted(request)
    except UserError as error:
        say(f"shoal: {error}")
        return _WRONG_USE
    if request.verbose:
        print_line(f"shoal {shlex.join(words)}")
    if request.fake:
        return 0
    if already:
        say(f"{request.target}: is already mounted")
        return 0
    _link_umount_helper()
    code = shoal(words)
    if code == 0:
        _note_options(request)
    return {0: 0, 2: _WRONG_USE}.get(code, _NOT_MOUNTED)
