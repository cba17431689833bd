"""`shoal sync` between local directories, and from archives."""

import bz2
import gzip
import lzma
import os
import random
import stat
import subprocess
import tarfile
from compression import zstd
from unittest.mock import Mock

import pytest
import trio

from harness.syncing import files, fill, packed, run
from harness.workloads.varied_tree import kept, make
from shoalfs.base.errors import UserError
from shoalfs.client.permissions import Permissions
from shoalfs.transfer import local, places
from shoalfs.transfer.selection import Selection


def test_archive_of_gnu_tar_gives_an_equal_tree_and_is_not_copied_twice(tmp_path):
    source = make(tmp_path / "source")
    subprocess.run(["tar", "--xattrs", "--sparse", "-cf", tmp_path / "tar", "-C", source, "."], check=True)
    for copied in (9, 0):
        report = trio.run(run, tmp_path / "tar", tmp_path / "target")
        assert (report.counts["copied"], report.failures) == (copied, [])
        assert kept(tmp_path / "target") == kept(source)


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress, zstd.compress])
async def test_archives_in_a_row_are_all_read_and_the_later_name_counts(tmp_path, compress):
    first, second = packed(("d/a", b"old"), ("d/link", tarfile.LNKTYPE, "d/a")), packed(("d/a", b"new"))
    (tmp_path / "tar").write_bytes(compress(first) + compress(second))
    assert not (await run(tmp_path / "tar", tmp_path)).failures
    assert [(tmp_path / name).read_bytes() for name in ("d/a", "d/link")] == [b"new", b"old"]
    assert (tmp_path / "d/a").stat().st_mode == 0o100755


async def test_names_that_lead_outside_are_refused(tmp_path):
    outside = fill(tmp_path / "outside", "file")
    (fill(tmp_path / "target", "other") / "older").symlink_to(outside)
    refused = [(name, b"x") for name in ("../outside/file", f"{outside}/file", "link/file", "older/file", "n" * 256)]
    refused += [(f"hard{at}", tarfile.LNKTYPE, to) for at, to in enumerate(("../outside/file", "link/file", "other"))]
    refused += [("device", tarfile.CHRTYPE, ""), ("link", tarfile.DIRTYPE, "")]
    links = [("link", tarfile.SYMTYPE, str(outside)), ("twice", tarfile.SYMTYPE, f"{outside}/file")]
    (tmp_path / "tar").write_bytes(packed(*links, *refused, ("twice", b"x")))
    before = kept(outside)
    assert [path for path, _ in (await run(tmp_path / "tar", tmp_path / "target")).failures] == [m[0] for m in refused]
    assert kept(outside) == before


@pytest.mark.parametrize("damage", ["at a header", "in a large file", "header", "checksum", "long name", "empty"])
async def test_damaged_archive_fails_leaves_no_half_and_deletes_nothing(tmp_path, damage):
    whole = packed(("a", b"a"), ("large", b"x" * 2_000_000))
    damaged = {
        "at a header": lambda: whole[:1024],
        "in a large file": lambda: whole[:1_500_000],
        "header": lambda: whole[:1024] + b"?" + whole[1025:],
        "checksum": lambda: gzip.compress(packed(("a", b"a")))[:-8] + bytes(8),
        "long name": lambda: packed(("n" * 5_000_000, b"")),
        "empty": bytes,
    }
    (tmp_path / "tar").write_bytes(damaged[damage]())
    with pytest.raises(OSError, match="not a whole tar archive"):
        await run(tmp_path / "tar", fill(tmp_path / "target", "stays"), deletes=True)
    assert files(tmp_path / "target") - {"a"} == {"stays"}


@pytest.mark.long
async def test_random_damage_of_headers_raises_only_os_errors(tmp_path):
    whole, chance, refused = packed(("ü/" * 60 + "a", b"a"), ("b", tarfile.SYMTYPE, "ü"))[:4608], random.Random(1), 0
    for _ in range(150):
        data, start = bytearray(whole), chance.choice((0, 512, 1024, 2048, 2560, 3072))
        for _ in range(3):
            data[start + chance.randrange(160)] = chance.choice(b"\0\xff\x80017/. =\nxgSLK")
        if data[start + 257 : start + 262] == b"ustar":
            data[start + 148 : start + 156] = b"%06o\0 " % tarfile.calc_chksums(data[start : start + 512])[0]
        (tmp_path / "tar").write_bytes(data)
        try:
            await run(tmp_path / "tar", tmp_path / "target", is_dry=True)
        except OSError:
            refused += 1
    assert 0 < refused < 150


async def test_delete_spares_what_is_not_selected_and_a_dry_run_counts_the_same(tmp_path):
    source = fill(tmp_path / "source", "d/a.jpg", "d/a.txt", "tmp/b.jpg", "kind.jpg")
    target = fill(
        tmp_path / "target", "gone/c.jpg", "gone/c.txt", "x.jpg/tmp/d", "kind.jpg/e/f", ".shoal-sync-" + "1" * 16
    )
    options, before = {"selection": Selection(["*.jpg"], ["tmp"]), "deletes": True}, kept(target)
    dry = await run(source, target, is_dry=True, **options)
    assert kept(target) == before
    assert (await run(source, target, **options)).counts == dry.counts
    assert files(target) == {"d/a.jpg", "kind.jpg", "gone/c.txt", "x.jpg/tmp/d"}


async def test_nothing_is_deleted_for_an_empty_failing_or_nested_source(tmp_path):
    source, target = tmp_path / "source", fill(tmp_path / "target", "d/stays")
    source.mkdir()
    with pytest.raises(OSError, match="the source is empty"):
        await run(source, target, deletes=True)
    with pytest.raises(UserError, match="the source is in it"):
        await run(target / "d", target, deletes=True)
    os.mknod(source / "device", stat.S_IFCHR)  # any user may make the device 0, 0
    assert (await run(source, target, deletes=True)).failures
    assert files(target) == {"d/stays"}


async def test_verify_finds_other_bytes_of_the_same_size_and_time(tmp_path):
    source, target = fill(tmp_path / "source", "a", "b"), tmp_path / "target"
    await run(source, target)
    (target / "a").write_text("?")
    os.utime(target / "a", ns=(0, (source / "a").stat().st_mtime_ns))
    assert [(await run(source, target, verifies=verifies)).counts["copied"] for verifies in (False, True)] == [0, 1]
    assert kept(target) == kept(source)


async def test_file_that_changes_while_it_is_read_fails(tmp_path, monkeypatch):
    source, read = fill(tmp_path / "source", "a"), local.read_all
    with (source / "a").open("ab", buffering=0) as file:
        monkeypatch.setattr(local, "read_all", lambda *arguments: file.write(b"more") and read(*arguments))
        assert (await run(source, tmp_path / "target")).failures == [("a", "it changed while it was copied")]
    assert not files(tmp_path / "target")


async def test_rate_limit_spreads_the_bytes_over_time(tmp_path, autojump_clock):
    await run(fill(tmp_path / "source", "a" * 100, "b" * 100), tmp_path / "target", bytes_per_s=2)
    assert trio.current_time() == 100


@pytest.mark.parametrize(("size_bytes", "at"), [(1, 0), (9_000_000, 0), (9_000_000, 5_000_000), (9_000_000, -1)])
async def test_archive_with_same_size_and_time_gives_its_bytes(tmp_path, size_bytes, at):
    data, tar, target = bytearray(random.Random(1).randbytes(size_bytes)), tmp_path / "tar", tmp_path / "target"
    for _ in range(2):
        data[at] ^= 1
        tar.write_bytes(packed(("label", bytes(data))))
        assert [(await run(tar, target, is_dry=dry)).counts["copied"] for dry in (True, False, False)] == [1, 1, 0]
        assert (target / "label").read_bytes() == data


@pytest.mark.parametrize("seconds", [0, 1, 315_532_800, 1_577_833_200])
async def test_trees_with_fixed_times_are_compared_by_bytes(tmp_path, seconds):
    for version in "12":
        (label := fill(tmp_path / version, "a") / "a").write_text(version)
        os.utime(label, (0, seconds))
    assert [(await run(tmp_path / version, tmp_path / "target")).counts["copied"] for version in "122"] == [1, 1, 0]


async def test_change_that_keeps_the_mtime_is_compared_once(tmp_path, monkeypatch):
    source, target = fill(tmp_path / "source", "a", "b"), tmp_path / "target"
    await run(source, target)
    for name in "ab":
        while (source / name).stat().st_ctime_ns <= (copy := (target / name).stat()).st_ctime_ns:
            (source / name).write_text("b")
            os.utime(source / name, ns=(0, copy.st_mtime_ns))
    assert (await run(source, target)).counts["copied"] == 1
    assert kept(target) == kept(source)
    monkeypatch.delattr(local, "read_all")
    assert (await run(source, target)).counts["unchanged"] == 2


async def test_name_that_resembles_a_temporary_one_is_copied(tmp_path):
    await run(fill(tmp_path / "source", ".shoal-sync-notes"), fill(tmp_path / "target", ".shoal-sync-log"))
    assert files(tmp_path / "target") == {".shoal-sync-notes", ".shoal-sync-log"}


@pytest.mark.parametrize("source", ["home", "tar"])
def test_private_source_closes_an_empty_target_and_refuses_a_shared_one(tmp_path, monkeypatch, source):
    monkeypatch.setattr(places, "_above_local", lambda path: [Permissions(0o40755)])  # tmp_path is closed
    fill(tmp_path / "home", "a").chmod(0o700)
    subprocess.run(["tar", "-cf", "tar", "-C", "home", "."], cwd=tmp_path, check=True)
    fill(tmp_path / "shared", "b")
    modes = {"empty": 0o755, "shared": 0o750, "sticky": 0o1777}
    for name, mode in modes.items():
        (tmp_path / name).mkdir(exist_ok=True)
        (tmp_path / name).chmod(mode)
    for name in "new", "empty", "empty":
        assert not trio.run(run, tmp_path / source, tmp_path / name).warnings
        assert ((tmp_path / name).stat().st_mode, files(tmp_path / name)) == (0o40700, {"a"})
    for name in "shared", "sticky":
        with pytest.raises(UserError, match="may not enter the source"):
            trio.run(run, tmp_path / source, tmp_path / name)
        assert "a" not in files(tmp_path / name)
        trio.run(lambda name=name: run(tmp_path / source, tmp_path / name, opens=True))
        assert ((tmp_path / name).stat().st_mode, "a" in files(tmp_path / name)) == (0o40000 | modes[name], True)


async def test_target_below_a_private_directory_stays_as_it_is(tmp_path):
    for directory in fill(tmp_path / "source", "a"), fill(tmp_path / "home", "copy/b"):
        directory.chmod(0o700)
    (target := tmp_path / "home/copy").chmod(0o755)
    await run(tmp_path / "source", target)
    assert (target.stat().st_mode, files(target)) == (0o40755, {"a", "b"})


@pytest.mark.parametrize("may_close", [True, False])
async def test_open_subdirectory_gets_no_private_file_before_it_is_closed(tmp_path, monkeypatch, may_close):
    source, target = fill(tmp_path / "source", "d/e/secret"), fill(tmp_path / "target", "d/old")
    (source / "d").chmod(0o700)
    (target / "d").chmod(0o755)
    modes, rename = [], local._rename
    monkeypatch.setattr(local, "_rename", lambda *given: modes.append((target / "d").stat().st_mode) or rename(*given))
    if not may_close:
        monkeypatch.setattr(local.LocalTree, "_set_attributes", Mock(side_effect=PermissionError(1, "not the owner")))
    assert bool((await run(source, target)).failures) != may_close
    assert (modes, (target / "d/e").exists()) == ([0o40700] * may_close, may_close)


@pytest.mark.parametrize(("gid", "mode"), [(os.getegid(), 0o640), (54_321, 0o600)])
async def test_member_of_an_archive_does_not_open_to_another_group(tmp_path, gid, mode):
    with tarfile.open(tmp_path / "tar", "w") as archive:
        member = tarfile.TarInfo("a")
        member.mode, member.gid = 0o640, gid
        archive.addfile(member)
    report = await run(tmp_path / "tar", tmp_path / "target")
    assert ((tmp_path / "target/a").stat().st_mode & 0o777, bool(report.warnings)) == (mode, mode == 0o600)


async def test_symlinks_to_other_data_are_reported_or_followed(tmp_path):
    source = fill(tmp_path, "blobs/a.jpg", "source/d/own") / "source"
    for name, to in {"model": "../blobs/a.jpg", "train": tmp_path / "blobs", "e": "d", "d/in": "../e/own"}.items():
        (source / name).symlink_to(to)
    for selection, expected in (
        (Selection(), "model and 1 more: symlinks lead to what was not copied"),
        (Selection((), ["own", "model", "train"]), "d/in: symlinks lead to what was not copied"),
        (Selection(["own"]), "model and 1 more: --include does not search"),
    ):
        [warning] = (await run(source, tmp_path / "links", selection=selection)).warnings
        assert warning.startswith(expected)
    for name, to in {"dangling": "nowhere", "loop": ".", "copy": "../target"}.items():
        (source / name).symlink_to(to)
    report = await run(source, target := tmp_path / "target", follows=True)
    assert (sorted(dict(report.failures)), report.warnings) == (["copy", "dangling", "loop"], [])
    assert files(target) == {"model", "train/a.jpg", "d/own", "d/in", "e/own", "e/in"}
    assert ((target / "model").read_text(), (target / "model").is_symlink()) == ("blobs/a.jpg", False)


def test_include_keeps_mode_of_directory_that_is_listed_last(tmp_path):
    (fill(tmp_path, "home/a.jpg") / "home").chmod(0o700)
    subprocess.run(["tar", "-cf", "tar", "--no-recursion", "home/a.jpg", "home"], cwd=tmp_path, check=True)
    trio.run(lambda: run(tmp_path / "tar", tmp_path / "target", selection=Selection(["*.jpg"])))
    assert (tmp_path / "target/home").stat().st_mode == 0o40700
