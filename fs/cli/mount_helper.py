"""``mount.shoal``: the program that mount(8) runs for ``mount -t shoal SOURCE TARGET`` and for a line of fstab(5).

    mount.shoal SOURCE TARGET [-sfnv] [-N NAMESPACE] [-t TYPE] [-o OPTIONS]

SOURCE is a cluster that this machine has joined ("NAME:", "NAME:/directory"), the addresses of metadata nodes
("tcp:a:7400,tcp:b:7400", "unix:/path"), or the absolute path of a configuration file. `shoal mount -d` does the work;
this module only translates the arguments and exit codes of mount(8) (0 done, 1 wrong use, 32 not mounted).
"""

import getopt
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from shoalfs.fs.admin.output import print_line, say
from shoalfs.fs.fuse import mountinfo
from shoalfs.transport.base.errors import UserError

_WRONG_USE, _NOT_MOUNTED = 1, 32
_USAGE: Final = "mount.shoal: expected SOURCE TARGET [-sfnv] [-o OPTIONS]: see mount(8)"


@dataclass(frozen=True, slots=True)
class Asked:
    """What mount(8) requests. ``fake``: only check; ``sloppy``: ignore unknown options."""

    source: str
    target: str
    options: str = ""
    fake: bool = False
    sloppy: bool = False
    verbose: bool = False


def parse_arguments(arguments: Sequence[str]) -> Asked:
    """Raises UserError."""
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
    return Asked(places[0], places[1], options, "-f" in chosen, "-s" in chosen, "-v" in chosen)


def command(asked: Asked) -> list[str]:
    """The arguments of ``shoal`` for this mount. Raises UserError for an unknown option."""
    from shoalfs.fs.cli.mount import known_options, parse_options

    options = known_options(asked.options) if asked.sloppy else asked.options
    parse_options(options)
    words = ["mount", "-d", *(["-o", options] if options else [])]
    if asked.source.startswith("/"):
        return [*words, "--config", asked.source, asked.target]
    return [*words, asked.source, asked.target]


def is_mounted(asked: Asked) -> bool:
    """Whether the same is mounted there already, and responds. mount(8) cannot tell: in its table the source has
    another name than in fstab."""
    from shoalfs.fs.admin import joined, mountpoint
    from shoalfs.fs.admin.connection import locate
    from shoalfs.fs.cli.mount import known_options, parse_options
    from shoalfs.transport.process.config import load

    point = mountpoint.absolute(asked.target)
    mounted = mountinfo.mounted_at(point, mountinfo.mounts())
    if mounted is None or not mounted.is_shoal:
        return False
    config, subdir = joined.split_source(asked.source) or (asked.source if asked.source.startswith("/") else None, "")
    wanted = load(config, parse_options(known_options(asked.options)))
    mds = locate(None, config, None).mds if config else asked.source.removeprefix(mountinfo.SOURCE_PREFIX).split(",")
    # The addresses of a joined cluster change while it is mounted.
    is_same = joined.config_with(mounted.mds) == config if wanted.cluster.directory else tuple(mds) == mounted.mds
    return (
        is_same
        and (subdir or wanted.mount.subdir).strip("/") == mounted.subdir.strip("/")
        and mountpoint.condition(point) is mountpoint.Condition.SHOAL
    )  # fmt: skip


def mount(arguments: Sequence[str], shoal: Callable[[Sequence[str]], int]) -> int:
    """Mount with ``shoal``, which runs one command and returns its exit code. Returns the exit code for mount(8)."""
    try:
        asked = parse_arguments(arguments)
        words = command(asked)
        already = is_mounted(asked)
    except UserError as error:
        say(f"shoal: {error}")
        return _WRONG_USE
    if asked.verbose:
        print_line(f"shoal {shlex.join(words)}")
    if asked.fake:
        return 0
    if already:
        say(f"{asked.target}: is mounted already")
        return 0
    return {0: 0, 2: _WRONG_USE}.get(shoal(words), _NOT_MOUNTED)
