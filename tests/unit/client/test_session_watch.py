"""What a client says while the metadata service is silent."""

import math
from types import SimpleNamespace

import trio

from shoalfs.client.session_watch import SessionWatch


async def test_each_outage_is_logged_once(autojump_clock, nursery, caplog):
    session = SimpleNamespace(leased_until=math.inf)
    nursery.start_soon(SessionWatch(session, ("tcp:a:1",)).warn_of_silence)
    for leased_until, count in ((math.inf, 0), (0, 1), (math.inf, 1), (0, 2)):
        session.leased_until = leased_until
        await trio.sleep(60)
        assert caplog.text.count("the metadata service at tcp:a:1 does not answer") == count
