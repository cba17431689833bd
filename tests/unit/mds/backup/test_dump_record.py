"""A dump is recorded in the log, so that the chunks which it names are kept."""

from io import BytesIO
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from shoalfs.base.errors import Overloaded
from shoalfs.cli.commands.dump import fetch
from shoalfs.mds import messages as m
from shoalfs.mds.backup import dump_server


@pytest.mark.parametrize(("refusals", "is_recorded"), [(3, True), (10**6, False)])
async def test_busy_leader_records_a_dump_and_a_stuck_log_does_not_prevent_it(
    refusals, is_recorded, autojump_clock, caplog
):
    left, applied = iter(range(refusals, 0, -1)), []

    async def submit(session, commands):
        if next(left, 0):
            raise Overloaded("too many operations are waiting")
        applied.extend(commands)

    assert await dump_server._record(submit) == ("" if is_recorded else "too many operations are waiting")
    assert (len(applied), "not recorded" in caplog.text) == (is_recorded, not is_recorded)


async def test_the_operator_is_warned_of_a_dump_that_is_not_recorded(capsys):
    replies = [SimpleNamespace(body=body, payload=b"rows") for body in (m.DumpOffer(1, "busy"), m.DumpPiece(eof=True))]
    assert await fetch(SimpleNamespace(leader=SimpleNamespace(call=AsyncMock(side_effect=replies))), BytesIO()) == 4
    assert "keeps no replaced chunks for this dump: busy" in capsys.readouterr().err
