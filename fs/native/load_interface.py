"""What the native extension offers for load by job (core/load.h) and for limits (core/caps.h)."""

from typing import Protocol


class Metering(Protocol):
    def count_load(self) -> None:
        """Begin to count. Raises OSError."""

    def count_reply(self, saved: bytes, result: object, /) -> None:
        """Count a request that libfuse is about to answer, with the result of its handler, or None."""

    def count_commit(self, node: int, /) -> None:
        """A WRITE of this file was committed before its reply."""

    def take_load(self) -> list[tuple[int, int, bytes | None, tuple[int, int, int, int, float]]]:
        """For each group of callers: its number, its user, its cgroup, and its Load since the last call. The group
        without a cgroup has all that found no room."""

    def set_cap(self, number: int, bytes_per_s: float, changes_per_s: float, /) -> tuple[float, float]:
        """Number 0 is for all of the mount. Returns for how long each rate has held requests since the last call."""

    def cap_group(self, group: int, of_job: int, of_user: int, /) -> None:
        """The numbers of its caps; 0: none."""

    def held_threads(self) -> bytes:
        """The threads whose requests have waited longest, as an array of unsigned ints."""

    def release_thread(self, thread: int, /) -> None:
        """The thread is being killed: its requests pass, also the next ones."""

    def spare(self, node: int, begins: bool, /) -> None:
        """Between two such calls no request for the inode is held. Any thread may call it."""
