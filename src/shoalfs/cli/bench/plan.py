"""What a run of `shoal bench` does: its settings, and its steps in their order."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from shoalfs.cli.bench import workloads as w

PARTS: Final = ("epoch", "checkpoint", "model", "directory", "file")
IMAGE_KIB: Final = 110
_MAPPED_TIMES: Final = 4  # a mount may fetch a mapped file in an order of its own, so the first seconds say little
_SMALL_STORED_BYTES: Final = 8 * w.KIB  # what a small file may take with its metadata
_SHARED_FILES_MAX: Final = 20_000  # of a member, which can only remove them one by one

Amounts = Mapping[str, Sequence[float]]
"""What each rank has done, by the name of the step."""
Paths = Callable[[Amounts, int], list[str]]


class Settings(msgspec.Struct, frozen=True):
    """The settings of a run.

    ``processes`` is for each member, and so are ``size_bytes`` and ``files``, the most that exist at a time.
    """

    processes: int
    seconds: float
    size_bytes: int
    files: int
    parts: tuple[str, ...]


class Step(NamedTuple):
    """One step of a run: a workload, and its row in the report.

    ``arguments`` makes the workload's arguments from the amounts so far and the rank's number. ``written`` likewise
    gives the paths that a rank has written, if the report says which servers have them. A step without a ``unit`` has
    no row. It ends after ``limit`` times the settings' seconds; if that is 0, when its work is done.
    """

    name: str
    title: str
    workload: Callable[..., w.Workload]
    arguments: Callable[[Amounts, int], dict[str, Any]]
    unit: str = ""
    limit: float = 0
    unit_bytes: int = w.MIB
    written: Paths | None = None

    @property
    def reads(self) -> bool:
        return self.workload in (w.epoch, w.read_large, w.load_mapped)


def steps(settings: Settings, hosts: Sequence[str]) -> list[Step]:
    """Return the steps of a run, in order.

    ``hosts`` has the host of each member, sorted. A rank reads what a rank of another host has written, if there is
    one.
    """
    total = settings.processes * len(hosts)
    shift = settings.processes * max(Counter(hosts).values()) % total or 1
    mib = max(1, settings.size_bytes // settings.processes // w.MIB)
    found = [*_data_set(settings, total)] if "epoch" in settings.parts else []
    if {"checkpoint", "model"}.intersection(settings.parts):
        found += _checkpoint(settings, total, shift, mib)
    if "directory" in settings.parts:
        found += _shared_directory(settings, total, shift)
    if "file" in settings.parts:
        found += _shared_file(shift, mib)
    return found


def _evict(paths: Paths) -> Step:
    return Step("evict", "drop files from the page cache", w.evict, lambda so_far, me: {"paths": paths(so_far, me)})


def _remove(paths: Paths, *, empty_first: bool = True) -> Step:
    def arguments(so_far: Amounts, me: int) -> dict[str, Any]:
        return {"paths": paths(so_far, me), "empty_first": empty_first}

    return Step("remove", "remove the files", w.remove, arguments)


def _data_set(settings: Settings, total: int) -> Iterator[Step]:
    size = IMAGE_KIB * w.KIB
    each = max(1, min(settings.files, settings.size_bytes // size) // settings.processes)
    per_directory = min(each, w.FILES_PER_DIRECTORY)
    files = {"kib": IMAGE_KIB, "per_directory": per_directory}
    writing = files | {"count": (each - each % per_directory) * total, "sync": True}

    def own(so_far: Amounts, me: int) -> list[str]:
        numbers = (w.numbered(me, total, index, per_directory) for index in range(int(so_far["data_set"][me])))
        return [w.sample(IMAGE_KIB, number, per_directory).path for number in numbers]

    def reading(so_far: Amounts, _: int) -> dict[str, Any]:
        return files | {"written": [*map(int, so_far["data_set"])]}

    title = f"write a data set of {IMAGE_KIB} KiB files"
    yield Step("data_set", title, w.write_files, lambda *_: writing, "files", 1, size, own)
    yield _evict(own)
    yield Step("epoch", "read it in a shuffled epoch", w.epoch, reading, "files", 1, size)
    yield _remove(own)


def _checkpoint(settings: Settings, total: int, shift: int, mib: int) -> Iterator[Step]:
    def own(_: Amounts, me: int) -> list[str]:
        return [f"shard-{me % total}"]

    def reading(so_far: Amounts, me: int) -> dict[str, Any]:
        return {"name": "shard", "mib": int(so_far["checkpoint_save"][(me + shift) % total]), "shift": shift}

    writing, title = {"name": "shard", "mib": mib}, "save a checkpoint, a file for each process"
    evict = _evict(lambda so_far, me: own(so_far, me + shift))
    yield Step("checkpoint_save", title, w.write_large, lambda *_: writing, "MiB", 1, written=own)
    if "checkpoint" in settings.parts:
        yield evict
        yield Step("checkpoint_load", "load it", w.read_large, reading, "MiB", 1)
    if "model" in settings.parts:
        yield evict
        yield Step("model_load", "load it as a mapped model", w.load_mapped, reading, "MiB", _MAPPED_TIMES)
    yield _remove(own)


def _shared_directory(settings: Settings, total: int, shift: int) -> Iterator[Step]:
    count = max(
        1, min(_SHARED_FILES_MAX, settings.files, settings.size_bytes // _SMALL_STORED_BYTES) // settings.processes
    )
    files = {"directory": "shared", "size": w.SMALL_BYTES, "count": count, "shift": shift}

    def own(so_far: Amounts, me: int) -> list[str]:
        return [f"shared/{index * total + me}" for index in range(int(so_far["shared_directory"][me]))]

    title = "create small files in one directory"
    yield Step("shared_directory", title, w.create_files, lambda *_: files, "files", 1, w.SMALL_BYTES)
    yield _remove(own, empty_first=False)


def _shared_file(shift: int, mib: int) -> Iterator[Step]:
    def first(_: Amounts, me: int) -> list[str]:
        return [] if me else ["records"]

    records = {"name": "records", "mib": mib, "shift": shift}
    yield Step("shared_file", "write parts of one file", w.write_records, lambda *_: records, "MiB", 1, written=first)
    yield _remove(first)
