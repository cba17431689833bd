"""The names under which `shoal sync`, restores and mirrors write what is not complete yet."""

import re
import secrets
from typing import Final

from xxhash import xxh3_64_hexdigest

_TEMPORARY_PREFIX: Final = b".shoal-sync-"
_TEMPORARY: Final = re.compile(re.escape(_TEMPORARY_PREFIX) + rb"[0-9a-f]{16}")


def temporary_name(key: bytes = b"") -> bytes:
    """A random name, or the one that every run gets for ``key``."""
    return _TEMPORARY_PREFIX + (xxh3_64_hexdigest(key) if key else secrets.token_hex(8)).encode()


def is_temporary_name(name: bytes) -> bool:
    return bool(_TEMPORARY.fullmatch(name))


def is_unfinished(path: bytes) -> bool:
    """Whether a run has yet to give it, or a directory above it, its name."""
    return _TEMPORARY_PREFIX in path and any(map(is_temporary_name, path.split(b"/")))
