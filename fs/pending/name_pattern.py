"""NamePattern: predicts from the files that a thread has created in a directory what it calls the next ones. Pure.

Ranks number their files: "frame-000120.jpg", "frame-000128.jpg". Names follow a pattern while one number in them grows
at a constant stride, and all else stays the same.
"""

import re
from typing import Final

from shoalfs.base.limits import NAME_BYTES_MAX, PREDICTED_NAMES_MAX

_AHEAD_S: Final = 0.5  # well before the leader recalls a claim that no file uses
_STRIDES_MIN: Final = 2
_split: Final = re.compile(rb"([0-9]+)").split


class NamePattern:
    __slots__ = ("_at_s", "_parts", "_place", "_predicted", "_stride", "_strides")

    def __init__(self) -> None:
        self._parts: list[bytes] = []  # of the last name; every second one is a number
        self._at_s = 0.0
        self._place = self._stride = 0  # which part grows, and by how much
        self._strides = 0  # for how many files it has done so
        self._predicted = 0

    def after(self, name: bytes, now_s: float) -> list[bytes]:
        """The names that follow this one. The caller may skip those that were predicted, and as many more. They reach
        as far as the pattern has held, so that a wrong guess takes little from other writers, and no further than the
        thread gets in _AHEAD_S."""
        parts, took_s = _split(name), now_s - self._at_s
        place, growth = _difference(self._parts, parts)
        files, rest = divmod(growth, self._stride) if place == self._place and self._stride else (0, 0)
        if rest or not 0 < files <= 2 * self._predicted + 1:
            self._place, self._stride, self._strides, files = place, growth, 0, int(growth > 0)
        self._parts, self._at_s = parts, now_s
        self._strides += files
        count = min(self._strides, PREDICTED_NAMES_MAX) if self._strides >= _STRIDES_MIN else 0
        if took_s > 0:
            count = min(count, int(files * _AHEAD_S / took_s))
        self._predicted = count
        if not count:
            return []
        head, digits, tail = b"".join(parts[:place]), parts[place], b"".join(parts[place + 1 :])
        numbers = range(int(digits) + self._stride, int(digits) + self._stride * count + 1, self._stride)
        names = (b"%s%0*d%s" % (head, len(digits), number, tail) for number in numbers)
        return [one for one in names if len(one) <= NAME_BYTES_MAX]


def _difference(before: list[bytes], parts: list[bytes]) -> tuple[int, int]:
    """The only part that differs and by how much it has grown, if it is such a number; else zeros."""
    places = [place for place, (old, new) in enumerate(zip(before, parts, strict=False)) if old != new]
    if len(before) != len(parts) or len(places) != 1 or not places[0] % 2:
        return 0, 0
    return places[0], max(0, int(parts[places[0]]) - int(before[places[0]]))
