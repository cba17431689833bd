"""Calls that the drawn jobs do not make, one at a time, with names that no filesystem can predict."""

import os
import random
from collections.abc import Callable
from functools import cached_property
from itertools import count
from typing import NamedTuple

from shoalfs.cli.bench.workloads import BLOB, Sample, sync_directory

SMALL_BYTES, LINE_BYTES = 3_000, 100


def _write(path: str, size: int = SMALL_BYTES, flags: int = os.O_TRUNC, *, sync: bool = False) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o666)
    assert os.write(fd, BLOB[:size]) == size
    if sync:
        os.fsync(fd)
    os.close(fd)


class Directory:
    """One directory: ``here`` on this mount, and ``there`` on another. ``names``: of the files made beforehand."""

    def __init__(self, name: str) -> None:
        self.here, self.there = name, f"{os.environ['OTHER']}/{name}"
        self.names: list[str] = []
        self.turn = 0
        self._chance = random.Random(name)

    def new_name(self) -> str:
        return self._chance.randbytes(16).hex()

    def new(self) -> str:
        return f"{self.here}/{self.new_name()}"

    def old(self) -> str:
        return f"{self.here}/{self.names[self.turn % len(self.names)]}"

    def in_turn(self) -> str:
        return self.there if self.turn % 2 else self.here

    @cached_property
    def log(self) -> int:
        return os.open(f"{self.here}/log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)


def _replace(at: Directory) -> None:
    _write(path := f"{at.new()}.tmp")
    os.rename(path, at.old())


def _append_synced(at: Directory) -> None:
    os.write(at.log, BLOB[:LINE_BYTES])
    os.fsync(at.log)


def _hand_over(at: Directory) -> None:
    name = at.new_name()
    _write(f"{at.here}/{name}")
    Sample(f"{at.there}/{name}", 0, SMALL_BYTES).verify()


class Call(NamedTuple):
    """One kind of call to measure.

    ``files``: how many it needs beforehand. ``removes``: the other mount writes and reads them, and each is used once.
    """

    title: str
    make: Callable[[Directory], object]
    files: int = 0
    removes: bool = False


ORDINARY = {
    "create_sync": Call("create and fsync", lambda at: _write(at.new(), sync=True)),
    "replace": Call("replace by rename", _replace, 50),
    "overwrite": Call("overwrite", lambda at: _write(at.old()), 200),
    "append": Call("open, append, close", lambda at: _write(f"{at.here}/log", LINE_BYTES, os.O_APPEND)),
    "append_sync": Call("append and fsync", _append_synced),
    "attribute": Call(
        "set an extended attribute", lambda at: os.setxattr(at.old(), "user.tag", at.new_name().encode()), 200
    ),
    "remove": Call("remove what another mount has read", lambda at: os.unlink(at.old()), 1_000, removes=True),
    "hand_over": Call("create here, read there", _hand_over),
    "append_both": Call(
        "append on two mounts in turn", lambda at: _write(f"{at.in_turn()}/log", LINE_BYTES, os.O_APPEND)
    ),
}
CALLS = ORDINARY | {
    "create": Call("create", lambda at: _write(at.new())),
    "stat": Call("stat again", lambda at: os.stat(at.old()), 50),
}


def repeat(me, name):
    """A workload. It makes the files that it needs for at most as long as it then runs, and ends with a sync."""
    call, at = CALLS[name], Directory(name)
    os.mkdir(at.here)
    maker = at.there if call.removes else at.here
    for _ in me.within(range(call.files)):
        at.names.append(at.new_name())
        _write(f"{maker}/{at.names[-1]}")
    sync_directory(maker)
    for one in at.names if call.removes else ():
        Sample(f"{at.there}/{one}", 0, SMALL_BYTES).verify()
    at.names.sort()  # not in the order in which they were made
    yield
    for _ in me.within(at.names if call.removes else count()):
        call.make(at)
        at.turn += 1
    sync_directory(at.here)
    yield at.turn
    assert sorted(os.listdir(at.here)) == sorted(os.listdir(at.there)), "the mounts list different names"
