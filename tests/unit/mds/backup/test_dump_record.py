"""A dump is recorded in the log, so that the chunks which it names are kept."""

import pytest

from shoalfs.base.errors import Overloaded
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

    await dump_server._record(submit)
    assert (len(applied), "not recorded" in caplog.text) == (is_recorded, not is_recorded)
