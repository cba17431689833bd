"""What readers of a copy see of a pass that takes several commands to change its names."""

from functools import partial
from itertools import count

import pytest
import trio

from harness.in_process.mirrored_sites import killed, mirror, two_sites, watched
from shoalfs.mds import messages as m
from shoalfs.mds.leases.holds import Holds
from shoalfs.mirrors import switch

pytestmark = pytest.mark.long

SHARDS = [f"/top/last/rank-{number}/{name}" for number in range(2) for name in ("model", "optimizer")]


def is_switch(method, request):
    return method is m.MUTATE and request.commands[0].op == m.Op.STEPS


async def save(end, version):
    """In place, and with a marker of another name."""
    if version > 1:
        await end.client.unlink(f"/top/last/done-{version - 1}")
    for path in (*SHARDS, f"/top/last/done-{version}"):
        await end.client.makedirs(path.rpartition("/")[0])
        await end.client.write(path, b"%d" % version)


async def load(end):
    """The versions of the shards and markers that exist."""
    markers = [f"/top/last/{one.name}" for one in await end.client.scandir("/top/last") if one.name.startswith("done")]
    return [[one for one in await end.client.read_many(paths) if isinstance(one, bytes)] for paths in (SHARDS, markers)]


async def test_readers_wait_until_all_names_have_changed(tmp_path, monkeypatch):
    seen, steps, has_asked, wait = [], count(), trio.Event(), Holds.wait

    async def read():
        seen.append(await load(west))
        has_asked.set()

    async def on_request(method, request):
        if is_switch(method, request) and next(steps) == 2:
            readers.start_soon(read)
            await has_asked.wait()
            assert await west.client.read("/top/other") == b"needs no wait"

    monkeypatch.setattr(switch, "_AT_ONCE", 2)
    monkeypatch.setattr(Holds, "wait", lambda *arguments: has_asked.set() or wait(*arguments))
    async with two_sites(tmp_path) as (east, west):
        await east.client.write("/top/other", b"needs no wait")
        await save(east, 1)
        await mirror(east, west)
        await save(east, 2)
        async with trio.open_nursery() as readers:
            with watched(on_request):
                await mirror(east, west)
        assert seen == [[[b"2"] * len(SHARDS), [b"2"]]]


@pytest.mark.parametrize(
    ("limit", "value"),
    [(f"{switch.__name__}._AT_ONCE", 2), ("shoalfs.mds.ops.namespace.run_sums.STEP_OUTCOMES_BYTES_MAX", 1)],
    ids=["short commands", "the leader applies a prefix"],
)
async def test_killed_pass_leaves_no_mix_of_two_checkpoints(tmp_path, monkeypatch, limit, value):
    monkeypatch.setattr(limit, value)
    async with two_sites(tmp_path) as (east, west):
        await save(east, 1)
        await mirror(east, west)
        await save(east, 2)
        kills = 0
        while await killed(partial(mirror, east, west), partial(lambda n, *one: is_switch(*one) and next(n), count())):
            shards, markers = await load(west)
            assert len({*shards, *markers}) <= 1
            assert len(shards) == len(SHARDS) or not markers
            kills += 1
        assert kills > 2
        assert await load(west) == [[b"2"] * len(SHARDS), [b"2"]]
