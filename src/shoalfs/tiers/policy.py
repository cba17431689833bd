"""Policies: which files of a directory belong in another pool."""

import fnmatch
import os
import re
from typing import Final, Literal

import msgspec

from shoalfs.base.errors import UserError

POLICY_XATTR: Final = "trusted.tier.policy."  # of the root directory; then the inode of the policy's directory

Use = Literal["any", "read", "write"]


class Policy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Files below the directory ``ino`` that were not used for ``after_s`` belong in the pool ``pool``.

    ``use``: what counts as a use. ``match``: a pattern of fnmatch for the file's name. ``keep_free_percent``: nothing
    moves while so much of the pool where the files begin is free; then those that were not used for longest move first.
    ``promote``: files that are used again move back, after ``promote_reads`` reads. ``path``: where the directory was
    when the policy was set.
    """

    ino: int
    path: str
    pool: str
    after_s: int
    use: Use = "any"
    size_bytes_min: int = 0
    match: str = ""
    keep_free_percent: int = 0
    promote: bool = False
    promote_reads: int = 1

    def wants(self, name: bytes, size_bytes: int) -> bool:
        """Whether the policy is about this file at all."""
        is_named = not self.match or fnmatch.fnmatchcase(os.fsdecode(name), self.match)
        return is_named and size_bytes >= max(1, self.size_bytes_min)

    def last_use_s(self, read_s: float, written_s: float) -> float:
        if self.use == "any":
            return max(read_s, written_s)
        return read_s if self.use == "read" else written_s

    def brings_back(self, reads: int, unused_s: float) -> bool:
        """Whether a cold file is to come back. Its timestamps prove one use, even if no read was counted."""
        return self.promote and max(reads, unused_s < self.after_s) >= self.promote_reads


def percent(text: str) -> int:
    """The number in a text such as "20%". Raises UserError."""
    found = re.fullmatch(r"([0-9]{1,2})%?", text)
    if found is None:
        raise UserError(f"{text}: expected a percentage below 100, such as 20%")
    return int(found[1])


def promotion_reads(text: str) -> int:
    """Return after how many reads a file comes back, by a text such as "after 3 reads"; 0: never. Raises UserError."""
    if text in ("never", "on-read"):
        return int(text == "on-read")
    found = re.fullmatch(r"(?:after[ -])?([1-9][0-9]{0,5})(?:[ -]reads?)?", text)
    if found is None:
        raise UserError(f"--promote {text}: expected never, on-read, or a number as in 'after 3 reads'")
    return int(found[1])
