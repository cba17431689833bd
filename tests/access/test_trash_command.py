"""`shoal trash` with paths inside a mount."""

from harness.cluster import shoal
from harness.waits import sync


def test_paths_inside_a_mount_are_restored_and_purged(fresh):
    fresh.up()
    state, top = ("--state", fresh.state), fresh.point / "top"
    fresh.run("trash", "retention", "1d", *state)
    top.mkdir()
    for name in "abc":
        (top / name).write_text(name)
        sync(top / name)
        (top / name).unlink()
    top.rmdir()
    sync(fresh.point)
    fresh.run("trash", "purge", top / "c", *state)
    fresh.run("trash", "restore", top / "a", *state)
    fresh.run("trash", "restore", top / "b", "--to", top / "moved", *state)
    assert {path.name: path.read_text() for path in top.iterdir()} == {"a": "a", "moved": "b"}
    assert "no deleted file" in shoal("trash", "restore", "/top/c", *state).stderr
