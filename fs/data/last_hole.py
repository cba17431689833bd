"""LastHole: a size that a program has given a file, and that no written byte reaches yet. Pure.

safetensors sets the size of a file first, and then fills it. The write that reaches the end makes this hole needless,
so the leader never learns of it. A hole that is left is committed after the bytes, by a command that can only lengthen
the file, and may therefore be repeated.

    set by a program -> taken by a flush or close -> committed
"""


class LastHole:
    """A program may change a size that is only set. One that is taken may have reached the leader."""

    __slots__ = ("cost_bytes", "end_bytes", "set_bytes", "taken_bytes")

    def __init__(self) -> None:
        self.set_bytes: int | None = None
        self.taken_bytes: int | None = None
        self.end_bytes = self.cost_bytes = 0  # as in the file's other layers: with a cost the file is dirty

    def set(self, size_bytes: int) -> None:
        self._become(size_bytes, self.taken_bytes)

    def fill(self, end_bytes: int) -> None:
        """Drop the size that was set, if the dirty bytes reach it. ``end_bytes``: where they end; 0: there are none."""
        if end_bytes and self.set_bytes is not None and end_bytes >= self.set_bytes:
            self._become(None, self.taken_bytes)

    def take(self, end_bytes: int) -> None:
        """Take the size for a commit whose bytes end at ``end_bytes``; 0: it has none."""
        assert self.cost_bytes
        self._become(None, None if end_bytes and end_bytes >= self.end_bytes else self.end_bytes)

    def committed(self, size_bytes: int) -> None:
        if self.taken_bytes == size_bytes:
            self._become(self.set_bytes, None)

    def clear(self) -> None:
        self._become(None, None)

    def _become(self, set_bytes: int | None, taken_bytes: int | None) -> None:
        self.set_bytes, self.taken_bytes = set_bytes, taken_bytes
        self.end_bytes = max(set_bytes or 0, taken_bytes or 0)
        self.cost_bytes = int(set_bytes is not None or taken_bytes is not None)
