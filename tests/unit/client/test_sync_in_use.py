"""`shoal sync` between trees that are in use: --update, lists, parts, access times, and what --delete must leave."""

import os
import shutil
import stat
import tarfile
import time
import tracemalloc
from contextlib import asynccontextmanager

import pytest
import trio

from harness.in_process.clients import connected
from harness.in_process.vfs_world import world
from harness.syncing import files, fill, once_listed, packed, run
from harness.waits import wait_until
from harness.workloads.varied_tree import kept, make
from shoalfs.base.errors import UserError
from shoalfs.host.path_list import read_paths_below
from shoalfs.transfer import local
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.entries import APPEARED, CHANGED, GONE, NEWER, NO_DATA, SMALL_BYTES
from shoalfs.transfer.report import Options, Report
from shoalfs.transfer.selection import Part, Selection
from shoalfs.transfer.sync import sync

OLD_NS, DAY_NS = 1_600_000_000_123_456_789, 86_400 * 10**9
TEMPORARY = ".shoal-sync-" + "1" * 16


def aged(top, *names):
    for name in names:
        os.utime(fill(top, name) / name, ns=(OLD_NS, OLD_NS))
    return top


def chmod_after(path, mode, other):
    wait_until(lambda: path.chmod(mode) or path.stat().st_ctime_ns > other.stat().st_ctime_ns, "the clock has moved")


def listing(*paths, exclude=()):
    return Selection((), exclude, listed=[os.fsencode(path) for path in paths])


@pytest.fixture
def source(tmp_path):
    return tmp_path / "source"


@pytest.fixture
def target(tmp_path):
    return tmp_path / "target"


@asynccontextmanager
async def cluster_client(tmp_path):
    (tmp_path / "cluster").mkdir()
    async with world(tmp_path / "cluster") as cluster, connected(cluster) as client:
        await client.mkdir("/d")
        yield client


# --- --update ---------------------------------------------------------------------------------------------------------


async def test_update_keeps_newer_files_and_a_plain_run_warns(source, target):
    await run(aged(source, "theirs", "ours", "same"), target)
    (target / "theirs").write_text("moved")
    (fill(source, "new") / "ours").write_text("late")
    dry, report = [await run(source, target, updates=True, is_dry=is_dry) for is_dry in (True, False)]
    assert (report.skips, report.failures, report.counts) == ([("theirs", NEWER)], [], dry.counts)
    assert [(target / name).read_text() for name in ("theirs", "ours", "new")] == ["moved", "late", "new"]
    assert [warning.partition(" by ")[0] for warning in report.warnings] == ["ours: replaced"]
    [warning] = (await run(source, target)).warnings
    assert (warning.startswith("theirs: "), "--update" in warning, kept(target)) == (True, True, kept(source))


async def test_every_newer_file_that_is_replaced_is_named(source, target):
    os.link(aged(source, "a", "b", "d/c", "same") / "a", source / "link")
    await run(source, target)
    for name in ("a", "b", "d/c", "link"):
        (fill(target, "saved") / "saved").rename(target / name)
    named = sorted(warning.partition(": ")[0] for warning in (await run(source, target)).warnings)
    assert named == ["a", "b", "d/c", "link"]


async def test_update_does_not_open_what_a_user_has_closed(source, target):
    await run(aged(source, "d/a", "b"), target)
    for name, mode in (("d", 0o700), ("d/a", 0o600)):
        chmod_after(target / name, mode, source / name)
    chmod_after(source / "b", 0o600, target / "b")
    assert sorted((await run(source, target, updates=True)).skips) == [("d", NEWER), ("d/a", NEWER)]
    assert [stat.S_IMODE((target / name).stat().st_mode) for name in ("d", "d/a", "b")] == [0o700, 0o600, 0o600]


async def test_update_keeps_each_newer_name_of_a_linked_file(source, target):
    os.link(aged(source, "a") / "a", source / "b")
    for edited, other in ("ab", "ba"):
        await run(source, target)
        (fill(target, "saved") / "saved").rename(target / edited)
        assert not (await run(source, target, updates=True)).failures
        assert ((target / edited).read_text(), (target / other).read_text()) == ("saved", "a")


@pytest.mark.parametrize("existed", [True, False])
@pytest.mark.parametrize(("edited", "other"), ["ab", "ba"])
async def test_update_copies_the_name_of_a_linked_file_that_is_not_newer(source, target, edited, other, existed):
    os.link(aged(source, "a") / "a", source / "b")
    fill(target, edited)
    if existed:
        os.utime(fill(target, other) / other, ns=(0, OLD_NS - 1))
        (source / "a").write_text("late")
        os.utime(source / "a", ns=(0, OLD_NS))
    dry, report = [await run(source, target, updates=True, is_dry=is_dry) for is_dry in (True, False)]
    assert (report.skips, report.failures, report.counts) == ([(edited, NEWER)], [], dry.counts)
    assert ((target / edited).read_text(), (target / other).read_text()) == (edited, (source / "a").read_text())
    assert (await run(source, target, updates=True)).counts["unchanged"] == 1


async def test_update_fails_for_a_link_in_an_archive_whose_bytes_it_has_skipped(tmp_path, target):
    (tmp_path / "tar").write_bytes(packed(("a", b"packed"), *((name, tarfile.LNKTYPE, "a") for name in "bc")))
    await run(tmp_path / "tar", target)
    (fill(target, "saved") / "saved").rename(target / "a")
    (target / "b").unlink()
    report = await run(tmp_path / "tar", target, updates=True)
    assert (list(dict(report.failures)), list(dict(report.skips)), files(target)) == (["b"], ["a", "c"], {"a", "c"})


@pytest.mark.parametrize("size_bytes", [1, SMALL_BYTES + 1])
@pytest.mark.parametrize("existed", [True, False])
async def test_update_keeps_a_file_that_is_written_during_the_run(tmp_path, monkeypatch, size_bytes, existed):
    source, target = fill(tmp_path / "source", "a"), aged(tmp_path / "target", "a" if existed else "other")
    os.truncate(source / "a", size_bytes)
    os.utime(source / "a", ns=(0, OLD_NS + 1))
    once_listed(monkeypatch, source, lambda: (target / "a").write_text("moved"))
    assert (await run(source, target, updates=True, opens=True)).skips == [("a", NEWER)]
    assert ((target / "a").read_text(), files(target) - {"other"}) == ("moved", {"a"})

    async with cluster_client(tmp_path) as client:
        if existed:
            await client.write("/d/a", b"old")
            await client.utime("/d/a", mtime_ns=OLD_NS)
        tree, scan = local.LocalTree(str(source)), local.LocalTree.scan

        async def writing(wanted):
            await client.write("/d/a", b"moved")
            await client.utime("/d/a", mtime_ns=OLD_NS + 2)
            async for page in scan(tree, wanted):
                yield page

        tree.scan = writing
        await sync(tree, ClusterTree(client, "/d"), Options(updates=True), report := Report())
        assert (report.skips, await client.read("/d/a")) == ([("a", NEWER)], b"moved")
        assert [entry.name for entry in await ClusterTree(client, "/d").listing(b"")] == [b"a"]


@pytest.mark.parametrize("other", [{"updates": True}, {"part": Part(1, 2)}])
def test_delete_is_refused_where_it_cannot_know_what_to_keep(other):
    with pytest.raises(UserError, match="--delete"):
        Options(deletes=True, **other)


# --- --delete with a source in use ------------------------------------------------------------------------------------


async def test_sockets_and_changing_files_do_not_block_delete(source, target, monkeypatch):
    os.link(aged(source, "log", "removed", "quiet", "stale") / "log", source / "link")
    await run(source, target)
    (source / "stale").unlink()
    fill(source, "log", "removed")
    os.mknod(source / "socket", stat.S_IFSOCK)
    os.mkfifo(source / "fifo")
    once_listed(monkeypatch, source, (source / "removed").unlink)
    with (source / "log").open("ab", buffering=0) as log:
        read = local.read_all
        monkeypatch.setattr(local, "read_all", lambda *arguments: log.write(b"more") and read(*arguments))
        report = await run(source, target, deletes=True)
    assert dict(report.failures) == {"log": CHANGED, "link": CHANGED, "removed": GONE}
    assert dict(report.skips) == {"socket": NO_DATA, "fifo": NO_DATA}
    assert {name: (target / name).read_text() for name in files(target)} == {
        "log": "log", "link": "log", "removed": "removed", "quiet": "quiet"
    }  # fmt: skip


@pytest.mark.parametrize("size_bytes", [5, SMALL_BYTES + 1])
async def test_file_that_changed_after_the_listing_is_copied_as_it_is_now(source, target, monkeypatch, size_bytes):
    def change():
        os.truncate(source / "a", size_bytes)
        (source / "a").chmod(0o600)

    once_listed(monkeypatch, fill(source, "a", "b"), change)
    report = await run(source, target)
    assert (report.failures, report.counts["copied"], kept(target)) == ([], 2, kept(source))


async def test_new_file_with_the_number_of_a_removed_one_is_no_link_to_it(source, target, monkeypatch):
    for name in ("a", "other"):
        os.link(fill(source, name) / name, source / f"{name}-link")
    monkeypatch.setattr(local, "_identity", lambda found: b"reused")
    await run(source, target)
    assert kept(target) == kept(source)


async def test_many_vanished_files_do_not_end_the_run(source, target, monkeypatch):
    monkeypatch.setattr("shoalfs.transfer.sync.FAILURES_KEPT_MAX", 2)
    once_listed(monkeypatch, fill(source, "d/a", "d/b", "d/c"), lambda: shutil.rmtree(source / "d"))
    assert (await run(source, fill(target, "stale"), deletes=True)).counts["deleted"] == 1


async def test_delete_keeps_a_name_that_the_listing_has_missed(source, target, monkeypatch):
    once_listed(monkeypatch, fill(source, "a"), lambda: fill(source, "d/saved"))
    report = await run(source, fill(target, "d/saved", "d/stale"), deletes=True)
    assert (report.skips, files(target)) == ([("d/saved", APPEARED)], {"a", "d/saved"})


async def test_delete_keeps_the_copy_of_a_directory_that_left_unlisted(source, target, monkeypatch):
    list_directory = local.LocalTree._list

    def moving(tree, path):
        if (tree._top, path) == (os.fsencode(source), b"d"):
            (source / "d").rename(source.parent / "elsewhere")
        return list_directory(tree, path)

    monkeypatch.setattr(local.LocalTree, "_list", moving)
    report = await run(fill(source, "d/e/a"), fill(target, "d/e/a", "stale"), deletes=True)
    assert (report.failures, files(target)) == ([("d", GONE)], {"d/e/a"})


async def test_delete_stops_if_the_source_is_unmounted_meanwhile(source, target, monkeypatch):
    once_listed(monkeypatch, fill(source, "a"), lambda: source.rename(source.parent / "away") and source.mkdir())
    with pytest.raises(OSError, match="unmounted or replaced"):
        await run(source, fill(target, "a", "b"), deletes=True)
    assert files(target) == {"a", "b"}


@pytest.mark.parametrize("failing", ["look_up", "_load"])
async def test_delete_needs_a_source_that_answers(source, target, monkeypatch, failing):
    def fail(tree, given):
        if failing == "look_up":
            raise OSError(116, "Stale file handle")
        given[0].problem = "Input/output error"

    monkeypatch.setattr(local.LocalTree, failing, fail)
    assert (await run(fill(source, "a"), fill(target, "b"), deletes=True)).failures
    assert "b" in files(target)


# --- lists ------------------------------------------------------------------------------------------------------------


async def test_list_bounds_what_is_copied_and_deleted(source, target):
    fill(source, "home/al/a", "home/al/x.tmp", "home/alice/a", "home/bob/b", "home/bob/c", "other")
    os.mknod(source / "home/device", stat.S_IFCHR)
    (source / "home/bob").chmod(0o700)
    outside = {"top", "home/new", "home/alice/new", "home/bob/new", "home/al/y.tmp", f"home/bob/{TEMPORARY}"}
    fill(target, *outside, "home/al/stale/a", f"home/al/{TEMPORARY}")
    report = await run(source, target, selection=listing("home/al", "home/bob/b", exclude=["*.tmp"]), deletes=True)
    assert (report.failures, files(target)) == ([], outside | {"home/al/a", "home/bob/b"})
    assert (target / "home/bob").stat().st_mode == 0o40700


@pytest.mark.parametrize("path", ["typo", "d/a/below", "link/a"])
async def test_listed_path_that_the_source_lacks_fails_and_deletes_nothing(source, target, path):
    (fill(source, "d/a") / "link").symlink_to("d")
    report = await run(source, fill(target, "typo/a", "link/a", "d/b"), selection=listing("d", path), deletes=True)
    assert (list(dict(report.failures)), files(target)) == ([path], {"typo/a", "link/a", "d/a", "d/b"})


async def test_listed_file_that_the_source_lacks_stays_despite_a_pattern_for_directories(source, target):
    report = await run(
        fill(source, "a"), fill(target, "log"), selection=listing("a", "log", exclude=["log/"]), deletes=True
    )
    assert (report.counts["deleted"], files(target)) == (0, {"a", "log"})


async def test_empty_list_selects_nothing(source, target):
    await run(fill(source, "a"), fill(target, "b"), selection=listing(), deletes=True)
    assert files(target) == {"b"}


async def test_delete_stops_at_a_listed_directory_that_is_empty(source, target):
    (fill(source, "bob/a") / "alice").mkdir()
    with pytest.raises(OSError, match="alice is empty in the source"):
        await run(source, fill(target, "alice/d/a"), selection=listing("alice", "bob"), deletes=True)
    assert "alice/d/a" in files(target)


async def test_delete_keeps_an_unlisted_file_that_is_in_the_way(source, target):
    assert (await run(fill(source, "d/a"), fill(target, "d"), selection=listing("d/a"), deletes=True)).failures
    assert files(target) == {"d"}


async def test_list_selects_from_an_archive_without_directories(tmp_path, target):
    (tmp_path / "tar").write_bytes(packed(("d/e/a", b"a"), ("d/b", b"b")))
    assert not (await run(tmp_path / "tar", target, selection=listing("d/e"))).failures
    assert files(target) == {"d/e/a"}


def test_list_takes_paths_as_find_and_editors_write_them(tmp_path):
    (path := tmp_path / "list").write_bytes(b"\xef\xbb\xbf./a\r\n\n/old/d//b/\n#c#\n\xff\n")
    assert read_paths_below(str(path), "/old/") == [b"a", b"d/b", b"#c#", b"\xff"]
    path.write_bytes(b"s3://b/p/a\nb\0c\0")
    assert read_paths_below(str(path), "s3://b/p") == [b"a\nb", b"c"]
    for line in (".", "/", "/old", "/old/", "/older/a", "a/../b", "/a", "a" * 5_000):
        path.write_text(f"a\n{line}\n")
        with pytest.raises(UserError, match="line 2"):
            read_paths_below(str(path), "/old")


@pytest.mark.parametrize(
    ("line", "cause"),
    [("d/a ", "spaces"), ('"d/a"', "quotes"), ("d\\a", "backslash"), ("d/a,cat", "columns"), ("a", "top")],
)
async def test_slip_in_a_list_is_named(source, target, line, cause):
    [(_, problem)] = (await run(fill(source, "d/a"), target, selection=listing(line))).failures
    assert cause in problem


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_list_in_utf_16_is_refused_as_that(tmp_path, encoding):
    (tmp_path / "list").write_bytes("d/a\r\n".encode(encoding))
    with pytest.raises(UserError, match="in UTF-16"):
        read_paths_below(str(tmp_path / "list"), "/old")


def test_memory_for_a_list_does_not_grow_with_the_depth_of_its_paths():
    paths = [f"{number}/{'a/' * 2_000}f" for number in range(10)]
    tracemalloc.start()
    try:
        selection, (_, peak_bytes) = listing(*paths), tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 100 * sum(map(len, paths))
    assert [selection.enters(path) for path in (b"1", b"1/a/a", b"1/b", b"10")] == [True, True, False, False]


# --- parts ------------------------------------------------------------------------------------------------------------


async def test_parts_at_once_copy_each_file_once_and_give_an_equal_tree(source, target):
    fill(make(source), *(f"many/{number}" for number in range(60))).chmod(0o700)
    for number in range(10):
        os.link(source / f"many/{number}", source / f"a/link-{number}")
    reports = [Report() for _ in range(3)]
    async with trio.open_nursery() as machines:
        for number, report in enumerate(reports, 1):
            machines.start_soon(lambda n=number, r=report: run(source, target, report=r, part=Part(n, 3)))
    copied = [report.counts["copied"] for report in reports]
    assert (sum(copied), min(copied) > 5, [report.failures for report in reports]) == (79, True, [[]] * 3)
    if os.geteuid():
        assert not (await run(source, target)).counts["copied"]
    assert (kept(target), target.stat().st_mode) == (kept(source), 0o40700)


async def test_part_leaves_the_others_their_files_and_directories(source, target):
    (fill(source, "d/a") / "d").chmod(0o555)
    report = await run(source, fill(target, TEMPORARY), part=Part(1, 2), is_root=False)
    assert (TEMPORARY in files(target), (target / "d").stat().st_mode) == (True, 0o40755)
    assert "once more without --part" in report.warnings[0]
    await run(source, target)
    assert kept(target) == kept(source)


@pytest.mark.parametrize("text", ["0/4", "5/4", "1", "1/0", "/4", "-1/4", "1/4/2"])
def test_part_that_would_leave_files_out_is_refused(text):
    with pytest.raises(ValueError, match="from 1 to N"):
        Part.parse(text)


# --- access times and the time left -----------------------------------------------------------------------------------


@pytest.mark.long
async def test_copy_and_source_keep_access_times(tmp_path, source, target):
    names = ("small", "large", "d/labelled", "d")
    os.truncate(fill(source, *names[:3]) / "large", SMALL_BYTES + 1)
    os.setxattr(source / "d/labelled", "user.label", b"cat")
    for name in names:
        os.utime(source / name, ns=(1_000, OLD_NS))
    async with cluster_client(tmp_path) as client:
        await sync(local.LocalTree(str(source)), ClusterTree(client, "/d"), Options(verifies=True), Report())
        await run(source, target, verifies=True)
        assert [(await client.stat(f"/d/{name}")).atime_ns for name in names] == [1_000] * 4
    assert [(top / name).stat().st_atime_ns for top in (source, target) for name in names] == [1_000] * 8


async def test_later_read_reaches_the_copy_unless_it_made_the_copy(source, target):
    await run(aged(source, "used", "cold", "cold and closed"), target)
    tomorrow_ns = time.time_ns() + DAY_NS
    os.utime(source / "used", ns=(tomorrow_ns, OLD_NS))
    for name in ("cold", "cold and closed"):  # as an NFS server records the copy's read
        os.utime(source / name, ns=((target / name).stat().st_ctime_ns, OLD_NS))
    (source / "cold and closed").chmod(0o600)
    assert (await run(source, target)).counts["copied"] == 0
    found = [(target / name).stat().st_atime_ns for name in ("used", "cold", "cold and closed")]
    assert found == [tomorrow_ns, OLD_NS, OLD_NS]


@pytest.mark.long
async def test_total_is_known_before_the_copying_ends(source, target, monkeypatch):
    fill(source, *(f"{number:03}" for number in range(300)))
    totals, counted, known, load = [], [], trio.Event(), local.LocalTree.load

    async def waiting(tree, entries):
        await known.wait()
        await load(tree, entries)

    monkeypatch.setattr(local.LocalTree, "load", waiting)
    report = Report(on_bytes=counted.append, on_total=lambda *total: totals.append(total) or known.set())
    await run(source, target, report=report, jobs=1)
    assert (totals, sum(counted), len(files(target))) == ([(900, 300)], 900, 300)
