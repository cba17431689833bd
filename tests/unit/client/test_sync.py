"""`shoal sync` between local directories, and from archives."""

import bz2
import gzip
import io
import lzma
import os
import random
import subprocess
import tarfile

import pytest
import trio
import zstandard

from harness.workloads.varied_tree import kept, make
from shoalfs.base.errors import UserError
from shoalfs.client.transfer import local, places
from shoalfs.client.transfer.report import Options, Report
from shoalfs.client.transfer.selection import Selection
from shoalfs.client.transfer.sync import sync


@pytest.fixture(autouse=True)
def own_files_only(monkeypatch):
    """syncfs would wait for what other tests have written."""
    monkeypatch.setattr(local, "syncfs", lambda descriptor: None)


async def run(source, target, **given):
    report, options = Report(), Options(**given)
    async with places.opened([str(source)], places.Access(), str(target), places.Access(), options) as trees:
        await sync(*trees, options, report)
    return report


def packed(*members):
    """Of (name, bytes) and (name, type, link)."""
    with io.BytesIO() as file:
        with tarfile.open(fileobj=file, mode="w") as archive:
            for name, *rest in members:
                info = tarfile.TarInfo(name)
                info.mode = 0o4755
                info.size, info.type, info.linkname = (0, *rest) if rest[1:] else (len(rest[0]), tarfile.REGTYPE, "")
                archive.addfile(info, io.BytesIO(rest[0]))
        return file.getvalue()


def fill(top, *names):
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(name)
    return top


def files(top):
    return {str(path.relative_to(top)) for path in top.rglob("*") if path.is_file()}


def test_archive_of_gnu_tar_gives_an_equal_tree_and_is_not_copied_twice(tmp_path):
    source = make(tmp_path / "source")
    subprocess.run(["tar", "--xattrs", "--sparse", "-cf", tmp_path / "tar", "-C", source, "."], check=True)
    for copied in (9, 0):
        report = trio.run(run, tmp_path / "tar", tmp_path / "target")
        assert (report.counts["copied"], report.failures) == (copied, [])
        assert kept(tmp_path / "target") == kept(source)


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress, zstandard.compress])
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
    target = fill(tmp_path / "target", "gone/c.jpg", "gone/c.txt", "x.jpg/tmp/d", "kind.jpg/e/f", ".shoal-sync-1")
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
    os.mkfifo(source / "fifo")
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
    monkeypatch.setattr(local, "read_all", lambda *arguments: (source / "a").write_text("more") and read(*arguments))
    assert (await run(source, tmp_path / "target")).failures == [("a", "it changed while it was copied")]
    assert not files(tmp_path / "target")


async def test_rate_limit_spreads_the_bytes_over_time(tmp_path, autojump_clock):
    await run(fill(tmp_path / "source", "a" * 100, "b" * 100), tmp_path / "target", bytes_per_s=2)
    assert trio.current_time() == 100
