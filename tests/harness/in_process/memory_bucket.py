"""A bucket in memory that fails as object stores do, when a test says so."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

from shoalfs.chunkserver.objects.bucket import Listed, NoSuchObject, ObjectExists, StoreAway

_PIECE_BYTES = 300_001  # so that pieces end anywhere in blocks and records


class MemoryBucket:
    """``before`` is called with (call, name) before each request, and may raise; ``after`` likewise after a change was
    carried out: then the answer is lost. ``altered`` may change what is read: (name, bytes) -> bytes."""

    url = "s3://bucket/of-the-test"

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.counters: Counter[str] = Counter()
        self.calls: list[tuple[str, str]] = []
        self.before: Callable[[str, str], None] = lambda call, name: None
        self.after: Callable[[str, str], None] = lambda call, name: None
        self.altered: Callable[[str, bytes], bytes] = lambda name, data: data
        self.ignores_conditions = False
        self._lock = threading.Lock()

    def away(self, reason: str = "it answers 503 SlowDown") -> None:
        """From now on every request fails."""

        def fail(call: str, name: str) -> None:
            raise StoreAway(f"{self.url}: {reason}")

        self.before = fail

    def back(self) -> None:
        self.before = self.after = lambda call, name: None

    def names(self, folder: str) -> list[str]:
        return sorted(name for name in self.objects if name.startswith(f"{folder}/"))

    def _call(self, call: str, name: str) -> None:
        self.calls.append((call, name))
        self.before(call, name)

    def create(self, name: str, data) -> None:
        self._call("create", name)
        with self._lock:
            if name in self.objects and not self.ignores_conditions:
                raise ObjectExists
            self.objects[name] = bytes(data)
        self.after("create", name)

    def replace(self, name: str, data: bytes) -> None:
        self._call("replace", name)
        self.objects[name] = data
        self.after("replace", name)

    def read(self, name: str) -> bytes:
        self._call("read", name)
        if name not in self.objects:
            raise NoSuchObject
        return self.altered(name, self.objects[name])

    def read_ranges(self, name: str, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        self._call("read_ranges", name)
        if name not in self.objects:
            raise NoSuchObject
        data = memoryview(self.altered(name, self.objects[name]))
        return [data[start : start + length] for start, length in ranges]

    def stream(self, name: str, start: int, length: int) -> Iterator[memoryview]:
        """Each piece is a call of its own, "piece", after the one of the request."""
        self._call("stream", name)
        if name not in self.objects:
            raise NoSuchObject
        data = memoryview(self.altered(name, self.objects[name]))[start : start + length]
        for at in range(0, len(data), _PIECE_BYTES):
            self._call("piece", name)
            yield data[at : at + _PIECE_BYTES]

    def listed(self, folder: str) -> list[Listed]:
        self._call("listed", folder)
        return [
            Listed(name, len(data))
            for name, data in sorted(self.objects.items())
            if not folder or name.startswith(f"{folder}/")
        ]

    def folders(self, folder: str) -> list[str]:
        self._call("folders", folder)
        inside = [name.removeprefix(f"{folder}/") for name in self.names(folder)]
        return sorted({f"{folder}/{name.partition('/')[0]}" for name in inside if "/" in name})

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            self._call("delete", name)
            self.objects.pop(name, None)
            self.after("delete", name)
