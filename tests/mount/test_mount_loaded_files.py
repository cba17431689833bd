"""Files that the native extension has loaded, while its threads receive the requests: each change is seen at once."""

import os
import random
import stat
from contextlib import suppress
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.waits import until_leased, wait_until
from mount.test_mount_native_reads import events, mounted
from mount.test_mount_remote_reads import repeating


def overwrite_unnoticed(path: Path) -> None:
    """The kernel sees the same size and time."""
    before = path.stat()
    with open(path, "r+b") as file:
        file.write(b"new")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def replace(path: Path) -> None:
    path.with_suffix(".new").write_bytes(b"another file")
    path.with_suffix(".new").rename(path)


CHANGES = (
    overwrite_unnoticed,
    replace,
    lambda path: os.truncate(path, 7),
    lambda path: path.chmod(0o600),
    lambda path: os.setxattr(path, "user.label", b"cat"),
    lambda path: os.link(path, path.with_suffix(".link")),
    lambda path: path.rename(path.with_suffix(".moved")),
    Path.unlink,
)


def seen(path: Path) -> tuple | None:
    with suppress(FileNotFoundError):
        found = path.stat()
        return stat.S_IMODE(found.st_mode), found.st_nlink, found.st_size, os.listxattr(path), path.read_bytes()
    return None


@pytest.mark.parametrize("options", [pytest.param("", marks=pytest.mark.essential), "entry-timeout-ms=0"])
def test_changes_here_and_elsewhere_are_seen_as_on_a_local_disk(cluster: Cluster, mnt: Path, tmp_path: Path, options):
    rng = random.Random(1)
    contents = {f"{n % 16}/{n}": rng.randbytes(rng.choice((100, 70_000))) for n in range(16 * 6)}
    with mounted(cluster) as root:
        for top in (root / mnt.name, tmp_path):
            for name, content in contents.items():
                (top / name).parent.mkdir(exist_ok=True)
                (top / name).write_bytes(content)
    with mounted(cluster, options) as root:
        here = root / mnt.name
        for name in [*contents][:32]:
            assert seen(here / name) == seen(tmp_path / name)
        wait_until(lambda: events("scanned_files") >= len(contents), "the directories are loaded")
        with repeating(lambda: seen(here / "15/95"), threads=1):
            for number, name in enumerate([*contents][32:64]):
                assert seen(here / name) == seen(tmp_path / name)
                change, where = CHANGES[number % 8], (mnt, here)[number // 8 % 2]
                with open(here / name, "rb") as ours, open(tmp_path / name, "rb") as local:
                    if number < 16:
                        ours.close()
                    change(where / name)
                    change(tmp_path / name)
                    assert ours.closed or ours.read() == local.read(), name
                assert seen(here / name) == seen(tmp_path / name), name
        assert events("scanned_used") >= 16, "most were loaded when they were first read"


@pytest.mark.release
def test_loaded_files_stay_while_another_mount_adds_files(cluster: Cluster, mnt: Path):
    names = [str(number) for number in range(600)]  # far more than the writer makes
    with mounted(cluster) as root:
        for name in names:
            (root / mnt.name / name).write_text(name)
    with mounted(cluster) as root:
        here = root / mnt.name

        def questions_of_an_epoch() -> int:
            before = cluster.counters()["questions"]
            assert [(here / name).read_text() for name in names] == names
            return cluster.counters()["questions"] - before

        wait_until(lambda: not questions_of_an_epoch(), "all files are cached")
        assert not (here / "new-59").exists()
        for number in range(60):
            (mnt / f"new-{number}").touch()
        until_leased(here)  # while it is shared, each path through it asks for its times
        assert questions_of_an_epoch() < len(names) / 4
        assert (here / "new-59").exists()
        (mnt / "7").unlink()
        assert not (here / "7").exists()
