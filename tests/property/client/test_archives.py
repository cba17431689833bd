"""Archives give the tree that GNU tar extracts, or an error."""

import bz2
import gzip
import lzma
import os
import random
import subprocess
import tarfile
import tempfile
from compression import zstd
from functools import partial
from itertools import chain, repeat
from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.syncing import files, fill, packed, run
from harness.workloads.varied_tree import kept
from shoalfs.base.limits import MIB
from shoalfs.transfer.compression import Damaged, decompressed
from shoalfs.transfer.tar_format import TarReader

COMPRESSORS = [
    partial(gzip.compress, compresslevel=1, mtime=0),
    bz2.compress,
    partial(lzma.compress, preset=0),
    partial(zstd.compress, options={zstd.CompressionParameter.checksum_flag: 1}),
]
COMMON = ["-b1", "--hard-dereference", "--owner=x:1234", "--mtime=@0", "--sort=name"]
GNU = [*COMMON, "--sparse", "--incremental", "--label=week 1", "--group=x:3000000"]
PAX = [*GNU, "--xattrs", "--pax-option=uid=7", *(f"--sparse-version={one}" for one in ("0.0", "0.1", "1.0"))]
OPTIONS = {"v7": COMMON, "ustar": COMMON, "oldgnu": GNU, "gnu": GNU, "posix": PAX}


def tar(top, *words):
    return subprocess.run(["tar", *words], cwd=top, check=True, capture_output=True).stdout


def make_tree(top, chance, form):
    """Within the limits of the format."""
    is_old = form in ("v7", "ustar")
    names = ["a", "e\u0301", "\udcff\n", " =%"] + ([] if is_old else ["n" * 97, "n" * 98, "ü" * 120])
    (deep := top / ("d" if form == "v7" else "d" * 70 + "/" + "e" * 70)).mkdir(parents=True)
    for number in range(5):
        path = chance.choice([top, deep] if number else [top]) / f"{number}{chance.choice(names)}"
        with open(path, "wb") as file:
            for _ in range(chance.choice([0, 1, 1, 5, 60])):
                file.seek(chance.choice([0, 8192, 12_000]), os.SEEK_CUR)
                file.write(chance.randbytes(chance.choice([1, 511, 512, 513])))
            if chance.random() < 0.05:  # data across the border of two pieces
                file.seek(4 * MIB - 5000)
                file.write(chance.randbytes(10_000))
            file.truncate(file.tell() + chance.choice([0, 20_000]))
        os.setxattr(path, "user.a=%3D", chance.randbytes(9))
        path.chmod(chance.choice([0o600, 0o644, 0o755]))
        os.utime(path, ns=(0, chance.choice([0, 10**18 + 1200, 5 if is_old else -1_500_000_000])))
        if not number:
            os.link(path, top / "hard")
            (deep / "soft").symlink_to(path.name)


@pytest.mark.parametrize("form", OPTIONS)
@pytest.mark.parametrize(
    "examples", [pytest.param(6, marks=pytest.mark.long), pytest.param(40, marks=pytest.mark.release)]
)
def test_archive_gives_the_tree_that_gnu_tar_extracts(tmp_path, form, examples):
    @settings(max_examples=examples)
    @given(st.integers(0, 1 << 32))
    def check(seed):
        chance = random.Random(seed)
        with tempfile.TemporaryDirectory(dir=tmp_path) as name:
            make_tree((top := Path(name)) / "source", chance, form)
            options = [option for option in OPTIONS[form] if chance.random() < 0.4]
            tar(top / "source", f"--format={form}", *options, "-cf", "../tar", ".")
            (top / "expected").mkdir()
            tar(top / "expected", "--xattrs", "--numeric-owner", "--delay-directory-restore", "-xpf", "../tar")
            data, compress = (top / "tar").read_bytes(), chance.choice([bytes, *COMPRESSORS])
            cut = chance.randrange(len(data))
            (top / "tar").write_bytes(compress(data[:cut]) + compress(data[cut:]))
            report = trio.run(partial(run, top / "tar", top / "found", keeps_owners=not os.geteuid(), deletes=True))
            assert (report.failures, kept(top / "found")) == ([], kept(top / "expected")), options

    check()


def unpacked(data, piece_bytes=MIB):
    reader = TarReader(decompressed(data[at : at + piece_bytes] for at in range(0, len(data), piece_bytes)))
    return [(member.name, b"".join(reader.contents(member, 100))) for member in reader.members()]


@pytest.mark.parametrize("compress", COMPRESSORS)
def test_joined_streams_are_read_whole_or_fail(compress):
    expected = [(name, name * 300) for name in (b"a", b"b", b"c")]
    first, second, third = (compress(packed((name.decode(), data))) for name, data in expected)
    for piece_bytes in (1, 7, len(first), MIB):
        assert unpacked(bytes(512).join((first, compress(b""), second + third, b"")), piece_bytes) == expected
    for at in range(len(second)):
        with pytest.raises(Damaged):
            unpacked(first + second[: max(1, at)])
        try:
            found = unpacked(first + second[:at] + bytes([second[at] ^ 4]) + second[at + 1 :] + third)
        except Damaged:
            continue
        assert found == expected  # the bit has no meaning


def test_zstd_with_the_longest_window_is_read():
    stream = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 31})
    data = stream.compress(packed(("a", b"a"))) + stream.flush()
    with pytest.raises(zstd.ZstdError, match="memory"):  # by default the window is smaller
        zstd.decompress(data)
    assert unpacked(data) == [(b"a", b"a")]


def test_header_of_zeros_is_damage():
    whole = packed(("a", b""), ("b", b""), ("c", b""))
    with pytest.raises(Damaged, match="zeros in place of a header"):
        unpacked(whole[:512] + bytes(512) + whole[1024:])


def test_sparse_member_with_over_8_gib_of_data_is_whole():
    """Its stored size is in a record, too, after the real one."""
    pieces, info = 8200, tarfile.TarInfo("GNUSparseFile.0/big")
    records = {"major": "1", "minor": "0", "name": "big", "realsize": str((pieces + 1) * MIB)}
    info.size, info.pax_headers = 512 + pieces * MIB, {f"GNU.sparse.{key}": value for key, value in records.items()}
    head = info.tobuf() + (b"1\n%d\n%d\n" % (MIB, pieces * MIB)).ljust(512, b"\0")
    reader = TarReader(chain([head], repeat(b"x" * MIB, pieces), [packed(("next", b"y"))]))
    found = [(one.name, bytes(piece[-1] for piece in reader.contents(one, MIB))) for one in reader.members()]
    assert found == [(b"big", b"\0" + b"x" * pieces), (b"next", b"y")]


@pytest.mark.parametrize("form", ["gnu", "posix"])
def test_volume_with_part_of_a_file_fails(tmp_path, form):
    (tmp_path / "big").write_bytes(b"x" * 30_000)
    tar(tmp_path, f"--format={form}", "-cM", "-L20", "-f1", "-f2", "big")
    for name, problem in (("1", "cut short"), ("2", "another volume")):
        with pytest.raises(Damaged, match=problem):
            unpacked((tmp_path / name).read_bytes())


@pytest.mark.parametrize("form", ["gnu", "posix"])
async def test_incremental_archive_deletes_no_unchanged_file(tmp_path, form):
    source, target = fill(tmp_path / "source", "old"), fill(tmp_path / "target", "old")
    pack = partial(tar, source, f"--format={form}", "--listed-incremental=../log", "-cf", "../tar", ".")
    pack()
    fill(source, "new")
    pack()
    with pytest.raises(OSError, match="incremental archive"):
        await run(tmp_path / "tar", target, deletes=True)
    assert files(target) == {"old", "new"}


async def test_acl_that_is_left_out_gives_the_group_no_more(tmp_path):
    info = tarfile.TarInfo("a")
    info.mode = 0o660
    info.pax_headers = {"SCHILY.acl.access": "user::rw-\nuser:ann:rw-\ngroup::---\nmask::rw-\nother::---\n"}
    (tmp_path / "tar").write_bytes(info.tobuf() + bytes(1024))
    assert (await run(tmp_path / "tar", tmp_path)).warnings[0].startswith("a: ACLs")
    assert (tmp_path / "a").stat().st_mode == 0o100600


@pytest.mark.parametrize("garbage", [b"x", b"x" * 5000])
async def test_bytes_after_the_end_are_named_with_a_way_to_drop_them(tmp_path, garbage):
    whole = packed(("a", b"1"))[:2048]
    (tmp_path / "tar").write_bytes(whole + garbage)
    with pytest.raises(OSError, match=r"ends at byte 2048, and other bytes follow.*head -c 2048"):
        await run(tmp_path / "tar", tmp_path / "target")
    (tmp_path / "tar").write_bytes(whole)
    assert (await run(tmp_path / "tar", tmp_path / "target")).counts["copied"] == 1
