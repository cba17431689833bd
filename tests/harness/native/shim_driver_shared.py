"""The part of shim_driver.py for shared directories."""

import errno
import time

from harness.native.shim_driver_names import Asker
from harness.native.shim_session import ATTR, FOREVER_S, GETXATTR, Session, attributes
from shoalfs.fs.native.interface import Part

NODE = 70
HOUR_NS = 3_600 * 10**9


def _now_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def offer(shim, node=NODE, *, ahead_ns=0, shown_ns=0, stats=3, lasts_s=600.0, is_bare=True) -> None:
    sent_s, leader_ns, received_s = _now_s(), time.time_ns() + ahead_ns, _now_s()
    shim.withdraw_shared(node)
    shim.offer_shared(
        node, attributes(node), is_bare, (leader_ns, sent_s, received_s, sent_s + lasts_s), shown_ns, stats
    )


def check_shared(shim, session: Session) -> None:
    asker = Asker(shim, session)
    shim.keep_names(30.0, 0.5)
    _check_times(shim, asker)
    _check_names(shim, asker)
    _check_xattrs(shim, session)
    shim.withdraw_shared(NODE)
    shim.invalidate(None, None, Part.ATTRIBUTES)


def _check_times(shim, asker: Asker) -> None:
    def time_ns() -> int:
        valid_s, told = asker.stat(NODE)
        mtime, ctime, _, mtime_ns, ctime_ns = ATTR.unpack(told)[4:9]
        assert (valid_s, mtime, mtime_ns) == (0, ctime, ctime_ns)
        return mtime * 10**9 + mtime_ns

    for ahead_ns in (0, HOUR_NS, -HOUR_NS):
        offer(shim, ahead_ns=ahead_ns)
        first, second = time_ns(), time_ns()
        assert first < second
        assert abs(first - ahead_ns - time.time_ns()) < HOUR_NS / 10, "the leader's clock counts"
        assert shim.withdraw_shared(NODE) == (second, 1)
        assert (asker.stat(NODE), shim.withdraw_shared(NODE)) == (None, None)
    offer(shim, shown_ns=(shown_ns := time.time_ns() + HOUR_NS), stats=2)
    assert (time_ns(), time_ns(), asker.stat(NODE)) == (shown_ns + 1, shown_ns + 2, None)
    offer(shim, lasts_s=-1.0)
    assert asker.stat(NODE) is None
    offer(shim)
    shim.believe_until(0.0)
    assert asker.stat(NODE) is None
    shim.believe_until(FOREVER_S)


def _check_names(shim, asker: Asker) -> None:
    shim.offer_single(1, b"shared", NODE)
    shim.offer_single(NODE, b"leased", 71)
    assert asker.lookup(NODE, b"leased") is None
    shim.offer_attributes(71, attributes(71))
    assert asker.lookup(NODE, b"leased") == (0, 0.5, attributes(71))
    assert asker.lookup(1, b"shared") == (0, 0, attributes(NODE))
    shim.invalidate((), [(NODE, b"leased")], Part.ATTRIBUTES)
    shim.withdraw_shared(NODE)
    assert (asker.lookup(NODE, b"leased"), asker.lookup(1, b"shared")) == (None, None)


def _check_xattrs(shim, session: Session) -> None:
    shim.install(lambda *request: True, bytes([GETXATTR]), 0, 0)
    for is_bare in (True, False):
        offer(shim, is_bare=is_bare)
        session.ask(GETXATTR, 3000, bytes(8) + b"system.posix_acl_access\0", NODE)
        assert session.answer() == (3000, errno.ENODATA, b"") if is_bare else session.silent()
