"""Selection: which paths `--include` and `--exclude` leave. Pure."""

import fnmatch
import os
import re
from collections.abc import Sequence

from shoalfs.client.transfer.entries import Entry, ancestors


class Selection:
    """A pattern with a slash before its end is for the whole path, any other for a name at any depth. What matches a
    directory matches all below it."""

    def __init__(self, include: Sequence[str] = (), exclude: Sequence[str] = ()) -> None:
        self._include, self._exclude = (
            [("/" in one.rstrip("/"), re.compile(fnmatch.translate(one.strip("/")))) for one in patterns]
            for patterns in (include, exclude)
        )

    def enters(self, directory: bytes) -> bool:
        return not (self._exclude and _matches(self._exclude, directory))

    def takes(self, entry: Entry) -> bool:
        return self.enters(entry.path) and (not self._include or _matches(self._include, entry.path))


def _matches(patterns: Sequence[tuple[bool, re.Pattern[str]]], path: bytes) -> bool:
    return any(
        pattern.match(text if is_whole else text.rpartition("/")[2])
        for text in map(os.fsdecode, (path, *ancestors(path)))
        for is_whole, pattern in patterns
    )
