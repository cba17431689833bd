"""The native extension's table of expiring names (fs/native/cache/expiring.h), for tests without the extension."""

import sys
from collections import Counter

from shoalfs.fs.native.interface import NothingNative


class ExpiringTable(NothingNative):
    def __init__(self) -> None:
        self.now = 0
        self.granted: dict[tuple[int, bytes | None], int] = {}
        self.pauses: Counter[int] = Counter()
        self.named_in: dict[int, int] = {}  # by thread
        self._unknown = -sys.maxsize

    def expire_names(self, timeout_s: float, is_inherited: bool, /) -> bool:
        self._unknown = 0 if is_inherited else self._unknown
        return True

    def grant_names(self, thread: int, directory: int, names: list[bytes], /) -> bool:
        if self.pauses[directory] or self.pauses[0] or not thread:
            return False
        self.granted |= dict.fromkeys([(0, None), *((directory, name) for name in (None, *names))], self.now)
        self.named_in[thread] = directory
        return True

    def age_names(self) -> None:
        self.now += 1

    def name_age(self, directory: int, name: bytes | None, /) -> int:
        return self.now - self.granted.get((directory, name), self._unknown)

    def pause_names(self, directory: int, is_paused: bool, /) -> None:
        self.pauses[directory] += 1 if is_paused else -1

    def threads_with_names(self, directory: int, /) -> list[int]:
        return [thread for thread, named_in in self.named_in.items() if directory in (0, named_in)]
