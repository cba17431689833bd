"""A forced route is the one that the mount takes (`tests/harness/routes/`). Or the tests on it would show nothing."""

import os
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from harness.daemons.scraping import MOUNT_METRICS, native_answers, value
from harness.routes.choice import forced
from harness.waits import sync, wait_until

pytestmark = pytest.mark.essential

DATA = bytes(range(256)) * 8_192
ANSWERS = ("create", "lookup", "open", "read", "write", "xattr")


def alone(call, *arguments) -> None:
    """In a thread of its own, which is in no burst."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(call, *arguments).result()


def work(old: Path, new: Path) -> None:
    """A little of what each shortcut is for."""
    alone(new.mkdir)
    for name in "abc":
        alone((new / name).write_bytes, b"small")
    alone((new / "a").unlink)
    alone(os.close, os.open(new / "large", os.O_CREAT))
    sync(new)
    (new / "large").write_bytes(DATA)
    for path in sorted(old.glob("?")):
        with open(path, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert file.read() == DATA[: path.stat().st_size]
        assert os.listxattr(path) == []


def events(name: str) -> float:
    return value(MOUNT_METRICS, "shoal_mount_events_total", event=name) or 0


def shortcuts(server: int) -> dict[str, float | None]:
    names = [thread.read_text() for thread in Path(f"/proc/{server}/task").glob("*/comm")]
    return {
        **{op: native_answers(op) for op in ANSWERS},
        "engine": events("native_gets") + events("local_reads"),
        "prefetch": events("scanned_files"),
        "steps": value(MOUNT_METRICS, "shoal_mount_steps_total"),
        "receivers": names.count("shoal-fuse\n"),
    }


def filled(directory: Path) -> str:
    """Make a directory for :func:`work` to read. One file is never opened, so only a prefetch can load it."""
    directory.mkdir()
    for name, size_bytes in {"a": 10, "b": 10, "c": 10, "d": len(DATA), "unread": 10}.items():
        (directory / name).write_bytes(DATA[:size_bytes])
    sync(directory)
    return directory.name


@pytest.fixture
def mount_on(cluster, mnt):
    def mount(route: str) -> tuple[Path, int]:
        with forced(route):
            root = cluster.mount("routed", f"metrics={MOUNT_METRICS}")
        return root / mnt.name, cluster.process_at(root).pid

    yield mount
    cluster.umount("routed")


def test_plain_route_takes_no_shortcut(mount_on, mnt):
    directory, server = mount_on("plain")
    for turn in range(3):
        work(directory / filled(mnt / f"old-{turn}"), directory / f"new-{turn}")
    for number in range(100):
        (directory / "new-0" / str(number)).write_bytes(b"in a burst")
    assert {name: times for name, times in shortcuts(server).items() if times} == {}


def test_fast_route_takes_each_shortcut_without_a_burst(mount_on, mnt):
    (directory, server), turns = mount_on("fast"), count()

    def has_taken_all() -> bool:
        turn = next(turns)
        work(directory / filled(mnt / f"old-{turn}"), directory / f"new-{turn}")
        print(taken := shortcuts(server))
        return all(taken.values())

    wait_until(has_taken_all, "each shortcut was taken", 120)
