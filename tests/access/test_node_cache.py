"""The cache on a client's disk, with real mounts over TLS: alone, damaged, full, and in a group."""

import json
import os
import random
import shutil
import signal
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import trio
from msgspec.structs import replace

from harness.cluster import COMMAND_S, require_fuse, shoal
from harness.daemons.certified import Certified, own_host
from harness.daemons.scraping import MOUNT_METRICS, value
from harness.waits import wait_until
from shoalfs.base.errors import ChunkMissing, ShoalError
from shoalfs.base.limits import MIB
from shoalfs.chunkserver.cache.group import Group
from shoalfs.chunkserver.client import node_cache
from shoalfs.chunkserver.client.cache_messages import RELAY
from shoalfs.chunkserver.client.cache_process import is_locked
from shoalfs.chunkserver.client.messages import GET, GetChunk
from shoalfs.mds import messages as m
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import TcpCarrier
from shoalfs.transport.carriers.tls import TlsPaths
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

MODEL = random.Random(0).randbytes(20 * MIB)
SMALL = {f"/data/{number}": random.Random(number).randbytes(100_000) for number in range(40)}


@pytest.fixture(scope="module")
def site():
    require_fuse()
    with Certified(chunkserver="local_reads = false") as site:
        with site.connect("admin") as client:
            client.mkdir("/data")
            assert not any(client.write_many([("/data/model", MODEL), *SMALL.items()]))
        yield site


def status(cache):
    done = shoal("cache", "status", cache, "--json")
    return json.loads(done.stdout)[0] if done.returncode == 0 else None


def mount(site, cache, options="cache_size=1GiB", machine="admin"):
    point = site.mount(machine, f"cache={cache},{options}")
    wait_until(lambda: status(cache) is not None, "the cache server runs", COMMAND_S)
    return point


def chunks(cache):
    return sorted(cache.glob("shoal-cache/chunks/*/*"))


def server_of(cache):
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(f"{cache}/shoal-cache/socket")
        return struct.unpack("iII", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]


def test_cache_outlasts_its_mount_and_heals_any_damage(site, monkeypatch):
    cache = site.root / "nvme"
    point = mount(site, cache)
    assert shoal("warmup", "--cache", point / "data").returncode == 0
    assert len(chunks(cache)) == 80 + len(SMALL)
    site.umount(point)
    wait_until(lambda: not is_locked(f"{cache}/shoal-cache/server.lock"), "the server ends with its last mount")
    assert "no server runs there" in shoal("cache", "status", cache).stderr
    monkeypatch.setenv("SHOAL_CACHE", str(cache))
    for file in chunks(cache):
        os.utime(file, (0, 0))
    with monkeypatch.context() as patch, site.connect("admin") as client:
        patch.setattr(node_cache, "read_file", lambda *_: None)  # so only the read engine marks files as used
        assert client.read_many(["/data/model", *SMALL]) == [MODEL, *SMALL.values()]
    assert all(file.stat().st_mtime for file in chunks(cache))
    flipped, cut, lost = [file for file in chunks(cache) if file.stat().st_size > 200_000][:3]
    flipped.write_bytes(b"damage" + flipped.read_bytes()[6:])
    os.truncate(cut, 1000)
    lost.unlink()
    point = mount(site, cache)
    assert (point / "data/model").read_bytes() == MODEL
    wait_until(lambda: status(cache)["from_chunkservers_bytes"] == 3 * 262_144, "the three are reported", COMMAND_S)

    assert shoal("cache", "clear", cache).returncode == 0
    with site.connect("admin") as client:
        assert client.read_many(list(SMALL)) == list(SMALL.values())
        wait_until(lambda: status(cache)["used_bytes"] == len(SMALL) * 102_400, "its files are reported", COMMAND_S)
    assert len(chunks(cache)) == len(SMALL)
    os.kill(server_of(cache), signal.SIGKILL)
    cache.rename(site.root / "lost")
    shutil.rmtree(site.root / "lost", ignore_errors=True)
    assert {path: (point / path[1:]).read_bytes() for path in SMALL} == SMALL
    wait_until(lambda: status(cache) is not None, "the mount starts another server", COMMAND_S)
    site.umount(point)


@pytest.mark.release
@pytest.mark.parametrize(("pool", "part_bytes"), [("", 4 * MIB), ("2+1", MIB)])
def test_large_chunks_are_fetched_and_shared_in_parts(site, monkeypatch, pool, part_bytes):
    name, content = f"large{len(pool)}", MODEL[: 16 * MIB - 5]
    group, places = site.root / name, [f"{own_host()}:{19_770 + len(pool) + number}" for number in range(2)]
    assert shoal("cache", "group", group, *places).returncode == 0
    caches = [site.root / f"{name}-{number}" for number in range(2)]
    points = [mount(site, cache, f"cache_size=1GiB,cache_group={group}") for cache in caches]
    (points[0] / name).mkdir()
    os.setxattr(points[0] / name, "trusted.shoal.chunk_bytes", b"%d" % (16 * MIB))
    if pool:
        site.run("pool", "create", name, "--erasure", pool)
        assert shoal("pool", "use", name, points[0] / name).returncode == 0
    with site.connect("admin") as client:
        client.write(f"/{name}/f", content)

    def fetched_bytes():
        return sum(status(cache)["from_chunkservers_bytes"] for cache in caches)

    with open(points[0] / name / "f", "rb", buffering=0) as file:
        assert os.pread(file.fileno(), 99, 5 * MIB) == content[5 * MIB :][:99]
    assert fetched_bytes() == part_bytes
    assert (points[1] / name / "f").read_bytes() == content
    assert shoal("warmup", "--cache", points[0] / name).returncode == 0
    assert [file.name.count("-") for file in chunks(caches[0])] == [3] * (16 * MIB // part_bytes)
    assert fetched_bytes() <= 1.5 * len(content)
    for point in points:
        site.umount(point)
    for file in chunks(caches[0]):
        os.utime(file, (0, 0))
    monkeypatch.setenv("SHOAL_CACHE", str(caches[0]))
    monkeypatch.setattr(node_cache.NodeCache, "get", None)  # the read engine must find all parts
    with site.connect("admin") as client:
        assert client.read(f"/{name}/f") == content
    assert all(file.stat().st_mtime for file in chunks(caches[0]))


def test_full_cache_keeps_what_it_has_and_may_hang(site, monkeypatch):
    cache = site.root / "small"
    point = mount(site, cache, "cache_size=10MiB")
    assert (point / "data/model").read_bytes() == MODEL
    wait_until(lambda: status(cache)["used_bytes"] > 7 * MIB, "the files are written", COMMAND_S)
    kept = chunks(cache)
    assert {path: (point / path[1:]).read_bytes() for path in SMALL} == SMALL
    assert set(kept) <= set(chunks(cache))
    assert 7 * MIB < sum(file.stat().st_size for file in chunks(cache)) <= 10 * MIB
    monkeypatch.setenv("SHOAL_CACHE", str(cache))
    monkeypatch.setattr(node_cache, "_ANSWER_MS", 300)
    os.kill(server := server_of(cache), signal.SIGSTOP)
    try:
        with site.connect("admin") as client:
            assert client.read("/data/model") == MODEL
    finally:
        os.kill(server, signal.SIGCONT)
    site.umount(point)


@pytest.mark.parametrize("kind", ["empty", "full", "group"])
def test_no_miss_returns_a_read_to_python(site, kind):
    """Python would need the file's extents again, from the leader."""
    cache, options = site.root / f"first-{kind}", f"cache_size={'1MiB' if kind == 'full' else '1GiB'}"
    if kind == "group":
        assert shoal("cache", "group", site.root / "alone", f"{own_host()}:19780").returncode == 0
        options += f",cache_group={site.root / 'alone'}"
    point = mount(site, cache, f"{options},metrics={MOUNT_METRICS}")
    assert {path: (point / path[1:]).read_bytes() for path in SMALL} == SMALL
    assert (point / "data/model").read_bytes() == MODEL
    wanted = 1 if kind == "full" else 80 + len(SMALL)
    wait_until(lambda: len(chunks(cache)) >= wanted, "the chunks are in the cache", COMMAND_S)
    assert not value(MOUNT_METRICS, "shoal_mount_events_total", event="native_reads_returned")
    site.umount(point)


@pytest.mark.release
def test_group_fetches_once_also_for_restricted_machines(site):
    """The fourth member is down."""
    group, places = site.root / "group", [f"{own_host()}:{19_750 + number}" for number in range(4)]
    assert shoal("cache", "group", group, *places).returncode == 0
    names = ["admin", site.machine(), site.machine()]
    for name in names[1:]:
        site.allow(name, "/data")
    caches = [site.root / f"cache-{name}" for name in names]
    options = f"cache_size=1GiB,subdir=/data,cache_group={group}"
    points = [mount(site, cache, options, name) for cache, name in zip(caches, names, strict=True)]
    with ThreadPoolExecutor(3) as threads:
        assert all(threads.map(lambda point: (point / "model").read_bytes() == MODEL, points))
    assert [len(chunks(cache)) for cache in caches] == [80] * 3
    assert len(MODEL) <= sum(status(cache)["from_chunkservers_bytes"] for cache in caches) <= 1.5 * len(MODEL)

    os.kill(server_of(caches[0]), signal.SIGKILL)
    assert [(points[1] / os.path.basename(path)).read_bytes() for path in SMALL] == list(SMALL.values())
    for point in points:
        site.umount(point)


def test_member_gets_only_what_a_chunkserver_would_send_it(site):
    group, places = site.root / "pair", [f"{own_host()}:{19_760 + number}" for number in range(2)]
    assert shoal("cache", "group", group, *places).returncode == 0
    reader, other, caches = site.machine(), site.machine(), [site.root / "first", site.root / "second"]
    options = f"cache_size=1GiB,cache_group={group}"
    point = mount(site, caches[0], options)
    (point / "other").mkdir()
    site.allow(reader, "/data")
    site.allow(other, "/other")
    elsewhere = mount(site, caches[1], f"{options},subdir=/other", other)
    assert (point / "data/model").read_bytes() == MODEL
    assert [len(chunks(cache)) for cache in caches] == [80, 0]

    async def request_of_reader(ino):
        async with site.session(reader) as session:
            first = (await session.read(m.GET_EXTENTS, m.GetExtents(ino, 0, 1))).body.extents[0]
            permit = session.permits.of(first.chunk)
        return GetChunk(1, first.chunk, 0, 1, permit, False, first.chunk_bytes, first.chunk_hash, f"tcp:{places[1]}")

    async def gets(name, request, method=GET):
        machine = name and TlsPaths(*(f"{site.root}/{file}" for file in ("ca.pem", f"{name}.pem", f"{name}.key")))
        hello = Hello(cluster_id=bytes(range(16)), role="client")
        async with open_network(Carriers(TcpCarrier(Group(str(group), machine))), hello) as member:
            with suppress(ChunkMissing if name else ShoalError):
                return (await member.call(f"tcp:{places[0]}", method, request)).payload == MODEL[:65_536]
        return False

    right = trio.run(request_of_reader, (point / "data/model").stat().st_ino)
    assert trio.run(gets, reader, right)
    assert not trio.run(gets, reader, replace(right, permit=b""))
    assert not trio.run(gets, other, right), "with the permit of another machine"
    assert not trio.run(gets, None, right), "with the key of the group alone"
    assert not trio.run(gets, "admin", right, RELAY), "the cache has not asked for it"
    site.run("client", "revoke", reader)
    wait_until(lambda: not trio.run(gets, reader, right), "the cache refuses a revoked member", COMMAND_S)
    site.umount(elsewhere)
    site.umount(point)


@pytest.mark.release
def test_warmup_follows_links_and_checks_the_cache(site):
    cache = site.root / "warmed"
    point = mount(site, cache, "cache_size=16MiB")
    (job := point / "job").mkdir()
    (point / "written").mkdir()
    for number in range(5):  # the mount keeps these in its memory
        (point / f"written/{number}").write_bytes(SMALL[f"/data/{number}"])
    (job / "label").write_bytes(b"1")
    (job / "_SUCCESS").touch()
    for name, target in {"train": "../written", "loop": ".", "gone": "nothing", "local": cache}.items():
        (job / name).symlink_to(target)
    for _ in range(2):
        assert shoal("cache", "clear", cache).returncode == 0
        done = shoal("warmup", "--cache", job)
        assert (done.returncode, "left out 2 names" in done.stderr, "1 B are stored" in done.stderr) == (0, True, True)
        assert sum(file.stat().st_size for file in chunks(cache)) >= 500_000
    done = shoal("warmup", "--cache", point / "data")
    assert (done.returncode, "the cache did not take" in done.stderr) == (1, True)
    site.umount(point)
