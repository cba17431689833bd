"""What shoalfs lacks on older kernels. For messages only: distributions backport features, so code tries them."""

import re
from typing import Final, NamedTuple


class Limit(NamedTuple):
    """One ``cost`` of kernels older than ``before``."""

    before: str
    cost: str


NO_HOLDER: Final = Limit(
    "6.9", "running programs do not survive a crash of their mount, and there is no `shoal handover`"
)
LIMITS: Final = (
    Limit("5.12", "the Kubernetes driver cannot publish volumes"),
    Limit("5.16", "`shoal profile` may be unable to say how long a job waits for storage"),
    Limit("6.1", "O_TMPFILE gives EOPNOTSUPP"),
    Limit("6.4", "data sets cannot be mounted where pages are larger than 4 KiB, as on some ARM64 machines"),
    Limit("6.5", "removing or renaming a name that this machine has just used takes another machine 250 ms"),
    Limit("6.6", "statx has no birth time, and a shared mapping of a file opened with O_APPEND gives ENODEV"),
    NO_HOLDER,
    Limit("6.12", "each mounted data set takes a loop device"),
    Limit("6.16", "an `entry_timeout_ms` above 250 counts as 250"),
)


def limits_of(release: str) -> list[Limit]:
    """Return the limits of a kernel, whose ``release`` is as `uname -r` prints it."""
    return [limit for limit in LIMITS if is_before(release, limit.before)]


def is_before(release: str, other: str) -> bool:
    return _numbers(release) < _numbers(other)


def _numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:2]]
