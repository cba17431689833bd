"""Adds ``--filesystem`` to the commands that a message advises, while the command at hand is about one of several.

Without it the advice could act on another filesystem, in which the same number is another target or session.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shoalfs.base.filesystems import FIRST

_COMMAND: Final = re.compile(
    r"(?<=`)shoal (?:backup|change-log|changes|client (?:allow|list|revoke)|clone|cluster restore|dataset|du|dump|fsck"
    r"|gc|info|limit|mds (?:leave|transfer-leader)|mirror|node counters|pin|pool(?! use)|publish|quota|raft"
    r"|rebalance status|rm|s3|scratch|scrub|session|snapshot|target(?! add| replace)|tier|top|trash|unpin|warmup)"
    r"(?: [^`]*)?(?=`)"
)
_OF_DISKS: Final = "shoal target"  # without the option, these cover all filesystems by the numbers of the first

_subjects: Final[list[str]] = []  # the last one counts; there is none outside of a command


@contextmanager
def about(filesystem: str) -> Iterator[None]:
    """The block's messages are about this filesystem; "": about none so far."""
    _subjects.append(filesystem)
    try:
        yield
    finally:
        _subjects.pop()


def turn_to(filesystem: str) -> bool:
    """Change the subject of the innermost :func:`about`. Returns whether there is one, and it had another."""
    is_new = bool(_subjects) and _subjects[-1] != filesystem
    if is_new:
        _subjects[-1] = filesystem
    return is_new


def qualified(line: str, filesystem: str = "") -> str:
    """Return the line with ``filesystem``, or else the present subject, in each command that it advises."""
    if not (name := filesystem or (_subjects[-1] if _subjects else "")):
        return line

    def with_option(found: re.Match[str]) -> str:
        command = found[0]
        is_whole = "--filesystem" in command or "--help" in command or (name == FIRST and command.startswith(_OF_DISKS))
        return command if is_whole else f"{command} --filesystem {name}"

    if name != FIRST:
        line = line.replace("`shoal cluster add-metadata`", f"`shoal filesystem set {name} --on NODE,...`")
    return _COMMAND.sub(with_option, line)
