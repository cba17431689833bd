"""A clone that takes several commands."""

import errno

import pytest
from msgspec.structs import replace

from shoalfs.base.errors import LayoutConflict, PeerUnreachable, PosixError
from shoalfs.mds import messages as m
from unit.fs.world import World, new_file

DATA = b"each command shares one of these bytes"


@pytest.fixture
async def cloning(monkeypatch):
    world = World()
    mount = world.mount()
    source, target = [await new_file(world, mount, inline_bytes_max=0) for _ in range(2)]
    await source.write(0, DATA)
    await source.flush(durable=False)
    mutate = world.clients[0].mutate
    monkeypatch.setattr(
        world.clients[0], "mutate", lambda op, body, *rest: mutate(op, replace(body, length_bytes=1), *rest)
    )
    return world.service, target, m.CloneRange(source.ino, target.ino, 0, 0, len(DATA))


async def test_one_call_ends_after_sixteen_commands(cloning):
    service, target, request = cloning
    assert await target.clone(request) == target.size_bytes == 16
    assert service.read_back(target.ino) == DATA[:16]


@pytest.mark.parametrize("refusal", [PosixError(errno.EDQUOT), PosixError(errno.EPERM), LayoutConflict()], ids=repr)
async def test_a_later_refusal_shortens_the_call_and_fails_the_next(cloning, refusal):
    service, target, request = cloning
    service.before = lambda op, body: refusal if body.offset_bytes == 3 else None
    assert await target.clone(request) == 3
    with pytest.raises(type(refusal)):
        await target.clone(request.after(3))
    assert service.read_back(target.ino) == DATA[:3]


async def test_an_unknown_outcome_is_an_error(cloning):
    service, target, request = cloning
    service.after = lambda op, body: PeerUnreachable() if body.offset_bytes == 3 else None
    with pytest.raises(PeerUnreachable):
        await target.clone(request)
