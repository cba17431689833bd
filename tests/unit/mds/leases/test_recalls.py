"""What the acknowledgement of a recall says about open files takes effect in the order of the connection."""

from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leases.recalls import Recalls
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.ops.write_set import WriteSet

FILE = InodeId(5)
SESSION = SessionId(1)


@pytest.mark.parametrize("is_closed_last", [False, True])
async def test_release_beside_an_acknowledgement(nursery, is_closed_last):
    sessions, acknowledged = SessionTable(20_000), trio.Event()
    sessions.opened(SESSION, "test", 0)

    async def call(method, request, *, timeout_ms, on_answer):
        """The connection serves a RELEASE that it has read with the answer before this task runs again."""
        if not is_closed_last:
            sessions.release(SESSION, [FILE])
        on_answer(answer := m.Invalidated((FILE,)))
        if is_closed_last:
            sessions.release(SESSION, [FILE])
        return SimpleNamespace(body=answer)

    recalls = Recalls(nursery, sessions, lambda: True)
    recalls.heard(SESSION, SimpleNamespace(call=call, begin_call=lambda *_, timeout_ms: False))
    what = WriteSet()
    what.inodes.add(FILE)
    recalls.push(SESSION, what, acknowledged.set)
    await acknowledged.wait()
    assert sessions.may_be_open(FILE) != is_closed_last
