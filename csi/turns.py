"""Turns: calls about one volume run one after the other, whatever their caller does."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shoalfs.csi.refusal import Code, Refusal

_WAIT_S: Final = 10.0  # the pods of one job all ask at once: they are served sooner by waiting than by being refused


class Turns:
    def __init__(self) -> None:
        self._busy: set[str] = set()
        self._changed = threading.Condition()

    @contextmanager
    def of(self, volume_id: str) -> Iterator[None]:
        """Raises Refusal if earlier calls take long."""
        with self._changed:
            if not self._changed.wait_for(lambda: volume_id not in self._busy, _WAIT_S):
                raise Refusal(Code.ABORTED, f"{volume_id}: another call about it is under way: try again")
            self._busy.add(volume_id)
        try:
            yield
        finally:
            with self._changed:
                self._busy.remove(volume_id)
                self._changed.notify_all()
