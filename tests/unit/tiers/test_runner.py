"""What policies move, with invented usage of disks, on a cluster in this process."""

import os
import random
import sqlite3
import time
from contextlib import closing, suppress

import msgspec
import pytest
import trio

from harness.in_process.clients import administer, connected
from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import TargetDown
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data.extent_mover import Control
from shoalfs.mds import messages as m
from shoalfs.tiers import runner as runner_module
from shoalfs.tiers.index import Index
from shoalfs.tiers.index_file import open_index
from shoalfs.tiers.movement import Movement
from shoalfs.tiers.policy import Policy
from shoalfs.tiers.records import Pin, Records
from shoalfs.tiers.runner import Runner, free_percent
from shoalfs.tiers.throttle import Rates, Throttle
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

DAY_NS = 86_400 * 10**9
NOW_NS = time.time_ns()
BYTES = random.Random(1).randbytes(100_000)


@pytest.fixture
async def cluster(tmp_path):
    """The default pool never uses the second target: groups that leave it would have chunks stored twice."""
    async with world(tmp_path, chunkservers=1, replicas=1) as running:
        (first,) = (await status_of(running, 0, 0)).map.targets
        fast = "nvme" if first.media == "ssd" else "ssd"
        await administer(running, m.Op.SET_TARGET, m.SetTarget(1, fast))
        await administer(running, m.Op.SET_POOL, m.SetPool("default", media=fast))
        await running.start_chunkserver(tmp_path, 1)
        with trio.fail_after(30):
            while not (found := await status_of(running, 0, 0)).usage or len(found.map.targets) < 2:
                await trio.sleep(0.01)
        await administer(running, m.Op.SET_TARGET, m.SetTarget(2, "hdd"))
        await administer(running, m.Op.CREATE_POOL, m.CreatePool("cold", 1, media="hdd"))
        yield running


async def status_of(cluster, capacity_bytes, used_bytes):
    """As the leader tells it, but with this usage of the first target."""
    async with open_network(cluster.carriers, Hello(role=m.ADMIN, name="operator")) as network:
        found = (await network.call(MDS, m.STATUS, m.GetStatus())).body
    usage = [
        msgspec.structs.replace(entry, capacity_bytes=capacity_bytes, used_bytes=used_bytes)
        for entry in found.usage
        if entry.target == 1
    ]
    return msgspec.structs.replace(found, usage=tuple(usage))


async def aged(client, *names_and_days):
    for name, days in names_and_days:
        await client.write(name, BYTES)
        await client.utime(name, atime_ns=NOW_NS - days * DAY_NS, mtime_ns=NOW_NS - days * DAY_NS)


@pytest.fixture
async def client(cluster):
    async with connected(cluster) as client:
        await client.mkdir("/d")
        yield client


class Policies:
    """A runner with a session of its own, whose clock is ``days`` ahead."""

    def __init__(self, cluster, client, index):
        self.cluster, self.client, self.index, self.days = cluster, client, index, 0
        self.runner = Runner(client, index, Rates(), lambda: time.time() + self.days * 86_400)

    async def set(self, path="/d", days=30, **options):
        ino = (await self.client.stat(path)).ino
        policy = Policy(ino=ino, path=path, after_s=days * 86_400, **({"pool": "cold"} | options))
        await Records(self.client).put(policy)
        return policy

    async def pin(self, path):
        pin = Pin((await self.client.stat(path)).ino, path)
        await Records(self.client).put(pin)
        return pin

    async def status(self, used_bytes=0):
        return await status_of(self.cluster, 1_000_000, used_bytes)

    async def run(self, used_bytes=0):
        done = await self.runner.run_once(await self.status(used_bytes))
        assert not done.errors
        return done


@pytest.fixture
async def policies(cluster):
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        async with connected(cluster) as client:
            yield Policies(cluster, client, Index(database))


async def cold(client):
    """The paths of the files that are in the cold pool."""
    paths = [os.path.join(top, e.raw_name) async for top, entries in client.walk() for e in entries if e.status.is_file]
    return {path.decode() for path in paths if await client.get_xattr(path, "system.shoal.where") == b"cold"}


async def test_the_longest_unused_move_first_until_enough_is_free(client, policies):
    await client.mkdir("/d/e")
    await aged(client, ("/d/a", 50), ("/d/b", 90), ("/d/e/c", 70), ("/d/f", 10))
    policy = await policies.set(keep_free_percent=20)
    full = await policies.status(950_000)
    assert free_percent(full, client.shared.metadata.map.pools[0]) == 5.0
    assert (await policies.run(500_000)).seen == 0
    shown = []
    assert (await policies.runner.plan(policy, full, shown.append)).out.size_bytes == 200_000
    assert (shown, await cold(client)) == ([b"/d/b", b"/d/e/c"], set())
    await policies.run(950_000)
    assert await cold(client) == {"/d/b", "/d/e/c"}, "150,000 bytes had to go"
    assert (await policies.run(950_000)).files == 0, "their room is free when the grace period is over"
    await policies.set()
    assert (await policies.run()).files == 1, "the one of 50 days was left"


async def test_the_fullest_pool_comes_first(client, policies, monkeypatch):
    await client.mkdir("/a")
    await client.set_xattr("/a", "trusted.shoal.pool", b"cold")
    await aged(client, ("/a/f", 90), ("/d/f", 50))
    await policies.set("/a", pool="default")
    await policies.set("/d")
    order = []

    async def note(inode):
        order.append(inode.ino)

    before_each_store(monkeypatch, note)
    await policies.run(900_000)
    assert order == [(await client.stat(path)).ino for path in ("/d/f", "/a/f")]


async def test_the_nearest_policy_and_any_pin_decide(client, policies):
    await client.mkdir("/d/own")
    await client.makedirs("/d/pinned/below")
    await aged(client, ("/d/a", 50), ("/d/own/b", 50), ("/d/pinned/below/c", 50), ("/d/linked", 50))
    await client.link("/d/linked", "/d/pinned/link")
    for path, days in (("/d", 30), ("/d/own", 60), ("/d/pinned/below", 1)):
        await policies.set(path, days)
    pin = await policies.pin("/d/pinned")
    await policies.run()
    assert await cold(client) == {"/d/a"}
    await client.remove_tree("/d/own")  # its policy has no directory any more, and the others go on
    await Records(client).drop(pin)
    await Records(client).put(Pin(999_999, "/removed"))
    assert (await policies.run()).files == 2
    assert await Records(client).pins() == []


@pytest.mark.long
async def test_a_round_looks_only_at_what_has_changed_or_is_due(client, policies):
    await aged(client, *((f"/d/{number}", 50 if number % 2 else 1) for number in range(40)), ("/d/soon", 29))
    await policies.set()
    assert (await policies.run()).files == 20
    rows = policies.runner.follower.rows
    assert ((await policies.run()).seen, policies.runner.follower.rows) == (0, rows)
    await aged(client, ("/d/new", 50))
    policies.days = 2
    done = await policies.run()
    assert (done.seen, done.files) == (2, 2)
    assert policies.runner.follower.rows - rows <= 4


async def test_what_is_written_to_a_cold_file_moves_in_its_time(client, policies):
    await aged(client, ("/d/f", 50))
    await policies.set()
    await policies.run()
    async with await client.open("/d/f", os.O_WRONLY) as file:
        await file.write_at(50, b"new")
    assert await client.get_xattr("/d/f", "system.shoal.where") == b"cold,default"
    assert (await policies.run()).seen == 0
    policies.days = 31
    await policies.run()
    assert await cold(client) == {"/d/f"}


async def test_changes_before_a_restart_of_the_leader_are_not_missed(cluster, client, policies):
    policy = await policies.set()
    await policies.run()
    await aged(client, ("/d/f", 50))
    await cluster.stop_mds()
    await cluster.start_mds()
    await policies.runner.follower.catch_up()
    assert len(policies.index.due(policy, "cold", time.time(), None, 9)) == 1


async def test_the_index_outlasts_its_process_is_shared_and_may_be_damaged(cluster, client, policies, tmp_path, caplog):
    await aged(client, ("/d/f", 1))
    await policies.set()
    path = tmp_path / "cache" / "index"

    async def rows():
        async with open_index(path) as index:
            other = Policies(cluster, policies.client, index)
            await other.run()
            return other.runner.follower.rows

    assert (await rows(), await rows()) == (1, 0)
    async with open_index(path):
        assert await rows() == 0
    path.write_bytes(BYTES)
    assert await rows() == 1
    assert "remove it" in caplog.text


@pytest.mark.release
@pytest.mark.parametrize("seed", range(2))
async def test_after_any_changes_the_index_chooses_what_a_walk_would(client, policies, seed):
    chance, records, found = random.Random(seed), Records(client), 0

    async def walked(path, policy, is_pinned, rules, pins):
        """(path, status, policy, whether it is pinned) of everything."""
        status = await client.stat(path or "/")
        row = path, status, rules.get(status.ino, policy), is_pinned or status.ino in pins
        names = [entry.name for entry in await client.scandir(path or "/")] if status.is_dir else []
        return [row] + [one for name in names for one in await walked(f"{path}/{name}", *row[2:], rules, pins)]

    async def change(old, new, directory, known):
        await chance.choice(
            [lambda: aged(client, (new, chance.choice((1, 40, 70))))] * 4
            + [lambda: client.rename(old, new)] * 5
            + [lambda: client.mkdir(new), lambda: records.drop(chance.choice(known))] * 2
            + [lambda: policies.set(directory, chance.choice((30, 60)), match=chance.choice(("", "[ab]")))] * 2
            + [lambda: client.link(old, new), lambda: client.unlink(old), lambda: policies.pin(old)]
        )()

    for _ in range(200):
        rules, pins = {p.ino: p for p in await records.policies()}, {p.ino: p for p in await records.pins()}
        tree = await walked("", None, False, rules, pins)
        if chance.random() < 0.3:
            await policies.runner.follower.catch_up()
            due = {
                one.file.ino for p in rules.values() for one in policies.index.due(p, "cold", time.time(), None, 999)
            }
            wanted = [(s, p) for at, s, p, _ in tree if s.is_file and p and (not p.match or at[-1] in "ab")]
            young = {s.ino for s, p in wanted if NOW_NS - s.mtime_ns < p.after_s * 10**9}
            assert due == {s.ino for s, _ in wanted} - young - {s.ino for _, s, _, is_pinned in tree if is_pinned}
            found += len(due)
        directory = chance.choice([path for path, status, *_ in tree if status.is_dir]) + "/"
        with suppress(OSError, IndexError):
            old, new = chance.choice(tree[1:])[0], directory + chance.choice("abcdef")
            await change(old, new, directory, [*rules.values(), *pins.values()])
    assert found


async def test_a_file_that_is_open_for_writing_stays_and_one_that_is_read_moves(client, policies):
    await aged(client, ("/d/written", 50), ("/d/read", 50))
    policy = await policies.set(use="write")
    await client.read("/d/written")  # now it is opened without a request
    async with await client.open("/d/written", os.O_RDWR), await client.open("/d/read"):
        assert (await policies.runner.plan(policy, await policies.status())).out.spared == 1
        assert (await policies.run()).spared == 1
        assert await cold(client) == {"/d/read"}
    assert (await policies.run()).files == 1


def before_each_store(monkeypatch, happen):
    store = ChunkWriter.store

    async def later(self, inode, *arguments, **options):
        await happen(inode)
        return await store(self, inode, *arguments, **options)

    monkeypatch.setattr(ChunkWriter, "store", later)


@pytest.mark.parametrize("what", ["pinned", "opened", "renamed", "no policy"])
async def test_a_file_stays_if_that_is_wanted_while_it_is_copied(client, policies, monkeypatch, what):
    await aged(client, ("/d/f", 50))
    policy = await policies.set()
    happens = {
        "pinned": lambda _: policies.pin("/d/f"),
        "opened": lambda _: client.open("/d/f", os.O_WRONLY),
        "renamed": lambda _: client.rename("/d/f", "/f"),
        "no policy": lambda _: Records(client).drop(policy),
    }
    before_each_store(monkeypatch, happens[what])
    assert ((await policies.run()).spared, await cold(client)) == (1, set())


async def read_and_tell(client, path):
    assert await client.read(path) == BYTES
    await client.shared.vfs.attributes.access_times.send_all()


@pytest.mark.parametrize("use", ["any", "write"])
@pytest.mark.parametrize("reads", [1, 3])
async def test_a_file_comes_back_after_its_reads_and_stays_its_time(client, policies, reads, use):
    await aged(client, ("/d/f", 50))
    await policies.set(promote=True, promote_reads=reads, use=use)
    for _ in range(2):
        for _ in range(reads):
            await policies.run()
            assert await cold(client) == {"/d/f"}
            await read_and_tell(client, "/d/f")
        assert [(await policies.run()).files for _ in range(2)] == [1, 0]
        assert await cold(client) == set()
        policies.days += 31


async def test_without_promotion_reads_bring_nothing_back_but_slow_policies_down(client, policies):
    await aged(client, ("/d/f", 50))
    policy = await policies.set()
    await policies.run()
    pool = client.shared.metadata.map.pools[1]
    move = runner_module._Move(policies.client, policies.runner.follower, Rates.giving_way(8 << 20), policy, pool)
    assert move._admit(1 << 20) == 1 / 8
    await read_and_tell(client, "/d/f")
    await policies.runner.follower.catch_up()
    assert move._admit(1 << 20) == 1
    began = trio.current_time()
    move.worked(1.0)
    assert move._free_at > began + 10, "it works for less than a tenth of the time"
    assert (await policies.run()).seen == 0


@pytest.mark.parametrize("use", ["any", "write"])
async def test_what_was_warmed_up_is_not_taken_away_at_once(client, policies, use):
    await aged(client, ("/d/f", 50))
    await policies.set(use=use)
    await policies.run()
    assert (await Movement(client, [b"/d"], None).move(Control(), 0, print)).files == 1
    assert (await policies.run()).files == 0
    policies.days = 31
    assert (await policies.run()).files == 1


def outage(monkeypatch, stores):
    left = [TargetDown("away")] * stores

    async def fail(inode):
        if left:
            raise left.pop()

    before_each_store(monkeypatch, fail)


async def test_policies_go_on_after_an_outage_without_waiting_for_their_hour(client, policies, monkeypatch):
    await aged(client, ("/d/f", 50))
    await policies.set()
    outage(monkeypatch, 2)
    monkeypatch.setattr(runner_module, "RETRY_S", 0.01)
    monkeypatch.setattr(runner_module, "FOLLOW_S", 0.01)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(policies.runner.run_forever, policies.status, 3_600)
            while not await cold(client):
                await trio.sleep(0.02)
            nursery.cancel_scope.cancel()


@pytest.mark.long
async def test_a_move_by_hand_outlasts_an_outage_within_its_wait(client, monkeypatch):
    await aged(client, ("/d/f", 50))
    outage(monkeypatch, 2)
    movement, waits = Movement(client, [b"/d"], client.shared.metadata.map.pools[1]), []
    assert (await movement.move(Control(), 0, waits.append)).failed == 1
    done = await movement.move(Control(), 60, waits.append)
    assert (done.files, done.failed, len(waits)) == (1, 0, 1)


@pytest.mark.long
async def test_a_move_waits_while_moves_are_paused(client):
    await aged(client, ("/d/f", 50))
    records, said = Records(client), trio.Event()
    await records.pause(is_paused=True)
    throttle = Throttle(0, records)
    throttle._notify = lambda line: said.set()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Movement(client, [b"/d"], client.shared.metadata.map.pools[1]).move, throttle, 0, print)
        await said.wait()
        await trio.sleep(0.3)
        assert await cold(client) == set()
        await records.pause(is_paused=False)
    assert await cold(client) == {"/d/f"}
