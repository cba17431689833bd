"""When the leader takes the files of a session for closed."""

from types import SimpleNamespace

import msgspec
import trio

from harness.in_process.logged import Logged
from shoalfs.mds import messages as m
from shoalfs.mds.leader.change_service import ChangeService
from shoalfs.mds.messages import change_log as c
from shoalfs.transport.rpc.service import Service


async def test_last_commits_of_a_lost_machine_are_listed_once_it_is_silent(autojump_clock):
    fs = Logged().set()

    async def all_are_open(method, request, timeout_ms):
        return SimpleNamespace(body=request)

    async def submit(session, commands):
        fs.do(msgspec.msgpack.decode(commands[0].body, type=c.FinishWrites), session=0)
        return 0, [SimpleNamespace(code=0)]

    async def written():
        await trio.sleep(10)
        return [path for kind, path, _ in fs.lines() if kind == "write"]

    links = {fs.session: SimpleNamespace(call=all_are_open)}
    sessions = SimpleNamespace(silent=set(), knows=lambda _: True)
    state = SimpleNamespace(sessions=sessions, coherence=SimpleNamespace(recalls=SimpleNamespace(link=links.get)))
    batcher = SimpleNamespace(now_ns=lambda: fs.now_ns, is_full=lambda: False, submit=submit)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ChangeService(fs.store, state, batcher, trio.lowlevel.checkpoint, lambda: 1, Service()).run)
        _, large = fs.create(b"stays open"), fs.create(b"large")
        assert not await written()
        links.clear()
        fs.do(m.CommitInline(large.ino, (m.Patch(0, b"its end"),)))
        fs.create(b"small")
        assert not await written()
        sessions.silent.add(fs.session)
        assert await written() == [b"large", b"small"]
        sessions.knows, sessions.silent = lambda _: False, set()
        assert await written() == [b"large", b"small", b"stays open"]
        nursery.cancel_scope.cancel()
