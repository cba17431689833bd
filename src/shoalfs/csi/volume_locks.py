"""VolumeLocks: serializes the calls for each volume."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from shoalfs.csi.refusal import Code, Refusal

_WAIT_S: Final = 10.0  # the pods of one job all ask at once: they are served sooner by waiting than by being refused


class VolumeLocks:
    def __init__(self) -> None:
        self._busy: set[str] = set()
        self._changed = threading.Condition()

    @contextmanager
    def hold(self, volume_id: str) -> Iterator[None]:
        """Hold a volume's lock for the length of the block. Raises Refusal if the lock is not free within _WAIT_S."""
        with self._changed:
            if not self._changed.wait_for(lambda: volume_id not in self._busy, _WAIT_S):
                raise Refusal(Code.ABORTED, f"{volume_id}: another call for this volume is in progress: try again")
            self._busy.add(volume_id)
        try:
            yield
        finally:
            with self._changed:
                self._busy.remove(volume_id)
                self._changed.notify_all()
