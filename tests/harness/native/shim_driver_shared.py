"""The part of shim_driver.py for shared directories."""

import errno
import time

from harness.native.shim_driver_names import Asker
from harness.native.shim_session import ATTR, FOREVER_S, GETATTR, GETXATTR, Session, attributes
from shoalfs.base.limits import TIME_STEP_NS
from shoalfs.fs.native.interface import Part

NODE = 70
MKDIR, OPENDIR = 9, 27
CHANGED_NS = 1_800_000_000 * 10**9


def _now_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def offer(shim, node=NODE, *, shown_ns=0, changed_s=FOREVER_S, is_bare=True) -> None:
    shim.withdraw_shared(node)
    shim.offer_shared(node, attributes(node), is_bare, (CHANGED_NS, shown_ns, changed_s))


def check_shared(shim, session: Session) -> None:
    asker = Asker(shim, session)
    shim.keep_names(30.0, 0.5)
    _check_names(shim, asker)
    _check_times(shim, session)
    _check_xattrs(shim, session)
    shim.withdraw_shared(NODE)
    shim.invalidate(None, None, Part.ATTRIBUTES)


def _check_times(shim, session: Session) -> None:
    def time_ns(*before: int, pause_s: float = 0.0, is_other_thread: bool = False) -> int | None:
        """What a stat shows after these requests. It is repeated if this process was held up."""
        while True:
            began_s, thread = _now_s(), session.thread
            for opcode in before:
                session.ask(opcode, 1999, bytes(8) + b"name\0", NODE + 9)
            asker.taken.clear()
            time.sleep(pause_s)
            session.thread += is_other_thread
            answer, session.thread = asker.stat(NODE), thread
            if answer is not None:
                mtime, ctime, _, mtime_ns, ctime_ns = ATTR.unpack(answer[1])[4:9]
                assert (answer[0], mtime, mtime_ns) == (0, ctime, ctime_ns)
                return mtime * 10**9 + mtime_ns
            if pause_s or _now_s() - began_s < 0.1:
                return None

    asker = Asker(shim, session)
    shim.install(lambda *request: asker.taken.append(request) or True, bytes([GETATTR, MKDIR, OPENDIR]), 0, 0)
    offer(shim)
    assert (time_ns(MKDIR), time_ns(MKDIR)) == (CHANGED_NS - 255 * TIME_STEP_NS, CHANGED_NS - 254 * TIME_STEP_NS)
    assert time_ns(MKDIR, OPENDIR) is time_ns(MKDIR, pause_s=0.11) is time_ns(MKDIR, is_other_thread=True) is None
    assert shim.withdraw_shared(NODE) == (CHANGED_NS, CHANGED_NS - 254 * TIME_STEP_NS, FOREVER_S)
    assert (time_ns(MKDIR), shim.withdraw_shared(NODE)) == (None, None)
    offer(shim, shown_ns=CHANGED_NS - TIME_STEP_NS - 1)
    assert (time_ns(MKDIR), time_ns(MKDIR)) == (CHANGED_NS - 1, None), "a smaller step would not show in a float"
    offer(shim, changed_s=_now_s())
    assert time_ns(OPENDIR, MKDIR) is None, "it was changed before this run"
    assert not shim.is_in_long_run(session.thread)
    offer(shim)
    assert any(time_ns(*[MKDIR] * 8) and shim.is_in_long_run(session.thread) for _ in range(20))
    offer(shim)
    shim.believe_until(0.0)
    assert time_ns(MKDIR) is None
    shim.believe_until(FOREVER_S)


def _check_names(shim, asker: Asker) -> None:
    offer(shim)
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
