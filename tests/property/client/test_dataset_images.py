"""Random trees against their images: as the kernel, fsck.erofs and Python see them; and damaged images."""

import hashlib
import os
import random
import stat
import subprocess
from collections import Counter
from contextlib import suppress
from itertools import groupby

import pytest

from harness.frozen import require_erofs, tree_of
from shoalfs.base.limits import MIB
from shoalfs.datasets.entries import DIRECTORY_ROW, open_entries
from shoalfs.datasets.erofs import InodeTable, kernel_parts
from shoalfs.datasets.manifest import (
    BLOCK,
    DIRECTORY,
    FILE,
    NO_BYTES,
    PROGRAM,
    SYMLINK,
    BadImage,
    Header,
    Manifest,
    Row,
    blocks_of,
    differences,
    hashes_of,
)
from shoalfs.datasets.neighbours import Runs


def random_tree(seed, count):
    chance, tree, directories = random.Random(seed), {}, [b""]
    for _ in range(count):
        name = bytes(chance.choices(b"\x01 !-.ab\n\xff", k=chance.choice([1, 2, 3, 40, 255])))
        path = chance.choice(directories[: chance.choice([2, 100])]) + name
        if name in (b".", b"..") or path in tree or len(path) > 2000:
            continue
        mode = chance.choice([FILE, FILE, FILE, PROGRAM, SYMLINK, DIRECTORY])
        if mode == DIRECTORY:
            directories.append(path + b"/")
            tree[path] = mode, b""
        elif mode == SYMLINK:
            tree[path] = mode, b"../" * path.count(b"/") + chance.choice([*tree, path, b"none"])
        else:
            tree[path] = mode, chance.randbytes(chance.choice([0, 1, 4095, 4096, 4097, 9000]))
    return tree


def image_of(tree, hole_bytes=0):
    """The manifest and its bytes, and the image by offset."""
    parts, block = {}, 1
    with open_entries() as entries:
        for path, (mode, data) in reversed(tree.items()):
            entries.add(path, Row(mode, len(data), hashlib.sha256(data).digest(), block if data else 0, 0))
            parts[block * BLOCK] = data
            block += blocks_of(len(data))
        if hole_bytes:
            entries.add(b"huge", Row(FILE, hole_bytes, NO_BYTES, block, 0))
            parts[block * BLOCK + hole_bytes - 3] = b"end"
            block += blocks_of(hole_bytes)
        header, data = entries.manifest(block, 0, 1_700_000_000)
    manifest = Manifest(header, data)
    return manifest, data[:], parts | {block * BLOCK: data[:]} | dict(kernel_parts(manifest))


@pytest.fixture
def mounted(tmp_path):
    require_erofs()
    point = tmp_path / "mnt"
    point.mkdir()

    def mount(parts):
        with open(tmp_path / "image", "wb") as image:
            for offset, data in parts.items():
                os.pwrite(image.fileno(), data, offset)
        checked = subprocess.run(["fsck.erofs", image.name], capture_output=True)
        assert (checked.returncode, checked.stderr) == (0, b"")
        subprocess.run(["mount", "-t", "erofs", "-o", "ro", image.name, point], check=True)
        return point

    yield mount
    subprocess.run(["umount", "-l", point])


@pytest.mark.parametrize(("seed", "count"), list(enumerate([0, 1, 5, 60, 300, 1500])))
def test_kernel_and_reader_see_the_tree(mounted, seed, count):
    tree = random_tree(seed, count)
    manifest, _, parts = image_of(tree)
    top = os.fsencode(mounted(parts)) + b"/"
    assert tree_of(top) == tree
    for path in [one + end for one in tree for end in (b"", b"/.", b"/a")]:
        try:
            number = manifest.resolve(path, lambda row: parts[row.block * BLOCK])
        except OSError as error:
            with pytest.raises(OSError, match=error.strerror):
                os.stat(top + path)
            continue
        found = os.stat(top + path)
        assert os.lstat(top + manifest.path(number)) == found
        assert found.st_mtime == 1_700_000_000
        if stat.S_ISDIR(found.st_mode):
            children = list(map(manifest.path, manifest.children(number)))
            assert os.listdir(top + path) == list(map(os.path.basename, children))
            assert found.st_nlink == 2 + sum(tree[child][0] == DIRECTORY for child in children)


def test_file_above_4_gib_is_whole(mounted):
    with open(mounted(image_of(random_tree(1, 9), (5 << 30) + 1)[2]) / "huge", "rb") as file:
        assert file.seek(-3, os.SEEK_END) == (5 << 30) - 2
        assert file.read() == b"end"


def test_neighbours_cover_each_small_file_once(tmp_path, monkeypatch):
    monkeypatch.setattr("shoalfs.datasets.neighbours.RUN_BYTES", 5 * BLOCK)
    tree, pieces = random_tree(4, 300), {}
    with open(tmp_path / "image", "w+b") as image:
        for offset, data in image_of(tree, 1 << 32)[2].items():
            os.pwrite(image.fileno(), data, offset)
        runs = Runs(inodes := InodeTable(image))
        for read in inodes.slots:
            for slot, part in runs.take_around(read):
                data = os.pread(image.fileno(), len(part), inodes.place(slot)[0] + part.start)
                pieces.setdefault(slot, []).append((part.start, data))
    assert runs.is_done
    loaded = [b"".join(data for _, data in sorted(parts)) for parts in pieces.values()]
    assert sorted(loaded) == sorted(data for mode, data in tree.values() if data and mode != SYMLINK)


def test_bytes_of_an_image_never_change():
    """Stored images are compared with what this release produces, and digests are pinned by users."""
    manifest, _, parts = image_of({b"a": (DIRECTORY, b""), b"a/!": (FILE, b"x"), b"b": (SYMLINK, b"a")}, 1 << 32)
    whole = hashlib.sha256(repr(sorted(parts.items())).encode())
    assert manifest.header.digest.hex()[:16] + whole.hexdigest()[:16] == "0f6abd893b39e75d8e962f07c95a7da5"


@pytest.mark.parametrize("page_entries", [1, 2, 7, 1024])
def test_bytes_of_an_image_do_not_depend_on_the_size_of_pages(monkeypatch, page_entries):
    monkeypatch.setattr("shoalfs.datasets.manifest.PAGE_ENTRIES", page_entries)
    parts = image_of(random_tree(5, 600), 1 << 32)[2]
    assert hashlib.sha256(repr(sorted(parts.items())).encode()).hexdigest()[:16] == "ec6173ecdac1b238"


def merged(sources, base=None):
    """The manifest of trees with a number as each file's content and stamp, and how many files had to be read."""
    read = 0
    with open_entries() as entries:
        if base:
            entries.build_on(base)
        for tree in sources:
            for directory, group in groupby(tree, os.path.dirname):
                paths = list(group)
                modes, stamps = zip(*map(tree.get, paths), strict=True)
                for at in entries.keep(directory, list(map(os.path.basename, paths)), modes, stamps):
                    entries.add(paths[at], Row(modes[at], 1, b"%32d" % stamps[at], stamps[at], stamps[at]))
                    read += 1
            assert all(entries.get(path).stamp == stamp for path, (_, stamp) in tree.items())
        return Manifest(*entries.manifest(100, 0, 0)), read


@pytest.mark.parametrize("seed", range(20))
def test_version_built_on_a_base_equals_a_fresh_one(monkeypatch, seed):
    monkeypatch.setattr("shoalfs.datasets.manifest.PAGE_ENTRIES", 16)
    chance = random.Random(seed)
    paths = [b"%s%d" % (above, number) for above in (b"", b"a/", b"a/b/c/", b"a!/") for number in range(30)]

    def some(share):
        chosen = chance.sample(paths, int(share * len(paths)))
        chosen = sorted(chosen) if seed % 2 else chosen
        return {path: (chance.choice([FILE, FILE, PROGRAM]), chance.choice([1, 1, 1, 9, 99])) for path in chosen}

    old, sources = some(0.9), [some(chance.random() ** 2) for _ in range(1 + seed % 3)]
    built, read = merged(sources, merged([old])[0])
    assert built.header == merged(sources)[0].header
    assert built.header.live_blocks == len(set(built.columns(built.numbers).blocks) - {0})
    assert read == sum(old.get(path, (0, 0))[1] != stamp for tree in sources for path, (_, stamp) in tree.items())


@pytest.mark.parametrize("kept", [b"a", b"a/b"])
@pytest.mark.parametrize("paths", [(b"a", b"a/b"), (b"a/b", b"a")])
def test_kept_file_that_makes_no_tree_is_refused(kept, paths):
    with pytest.raises(OSError, match="both a directory and a file"):
        merged([{path: (FILE, 1)} for path in paths], merged([{kept: (FILE, 1)}])[0])


def test_differences_are_those_of_the_trees():
    old, chance = random_tree(3, 200), random.Random(1)
    files = [path for path in old if old[path][0] != DIRECTORY]
    changes = {path: chance.choice(["changed", "removed"]) for path in chance.sample(files, 30)} | {b"new": "added"}
    new = {path: one for path, one in old.items() if path not in changes}
    new |= {path: (FILE, b"other") for path, change in changes.items() if change != "removed"}
    assert {path: change for change, path in differences(image_of(old)[0], image_of(new)[0])} == changes


def test_forged_manifest_is_refused_or_is_a_tree():
    """Its hashes are right, as a forger would make them."""
    tree = {b"a": (DIRECTORY, b""), b"a/b": (DIRECTORY, b""), b"a/b/.c": (FILE, b"x"), b"l": (SYMLINK, b"a")}
    (good, data, _), chance, outcomes = image_of(tree), random.Random(1), Counter()
    for _ in range(3000):
        forged = bytearray(good.header.encode() + data)
        for _ in range(chance.randint(1, 3)):
            forged[chance.randrange(len(forged))] = chance.choice([0, 1, 46, 47, 255, chance.randrange(256)])
        try:
            header, body = Header.decode(bytes(forged), MIB), bytes(forged[-len(data) :])
            manifest = Manifest(Header(*hashes_of(body, header.entries), *header[2:]), body)
            with suppress(OSError):
                manifest.resolve(b"l/b/../b/.c", lambda row: b"a")
            list(kernel_parts(manifest))
        except BadImage:
            outcomes["refused"] += 1
            continue
        outcomes["accepted"] += 1
        rows = {manifest.path(number): manifest.row(number) for number in manifest.numbers}
        assert len(rows) == header.entries
        for path, row in list(rows.items())[1:]:
            assert not {b"", b".", b".."} & set(path.split(b"/"))
            assert rows[os.path.dirname(path)].mode == DIRECTORY
            assert row.block * BLOCK + row.size_bytes <= header.manifest_block * BLOCK
    assert min(outcomes["accepted"], outcomes["refused"]) > 300


@pytest.mark.parametrize("path", [b"", b"/a", b"a/../b", b"a//b", b"a\0b", b"x" * 256, b"file/below", b"directory"])
def test_path_that_makes_no_tree_is_refused(path):
    with open_entries() as entries:
        entries.add(b"directory", DIRECTORY_ROW)
        entries.add(b"file", empty := Row(FILE, 0, NO_BYTES, 0, 0))
        with pytest.raises(OSError, match="rename"):
            entries.add(path, empty)
