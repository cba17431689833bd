"""A metadata node that measures its own thread: `python node.py OPTIONS`; JSON with cluster_id and keys of [mds].

For each line on its standard input it prints a line of JSON about the time since the last one, in processor time: all
of it, its parts by kind of work, and the longest turn of the loop, for which sockets and timers have to wait. And its
memory now, without the pages of the store.
"""

import functools
import gc
import itertools
import json
import logging
import re
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import trio

from shoalfs.mds import messages as m
from shoalfs.mds import server
from shoalfs.mds.leader.background_plan import BackgroundPlan
from shoalfs.mds.leader.heartbeats import Heartbeats
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.ops.state_machine import Machine
from shoalfs.process import daemon
from shoalfs.process.config import MdsTable
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.responder import Responder

KINDS = {
    "heartbeats": [(Heartbeats, "heartbeat")],
    "decisions": [],  # see timed_steps
    "applying": [(Machine, "apply")],
    "maps": [(LeaderState, "map_update")],  # changes that a renewal carries count for renewals
    "renewals": [(MdsService, "_renew")],
    "asked": [],  # see timed_requests
    "collector": [],  # Python's, of cycles; its time is in no other kind
}
SAMPLED, SAMPLED_OF = {"heartbeats", "renewals"}, 7
ASKED = {method.number for method in (m.STATUS, m.STATFS, m.LOOKUP_MANY)}


class Meter(trio.abc.Instrument):
    def __init__(self):
        self._begin()
        self._turn_began = self._collection_began = time.thread_time()
        self._collected_s, self._woken = 0.0, time.monotonic()
        self.is_asked = False

    def _begin(self):
        self._spent_s, self._longest_s = Counter(), Counter()
        self._began = time.thread_time(), time.monotonic()

    def now(self):
        """The thread's time without the collector's."""
        return time.thread_time() - self._collected_s

    def note(self, kind, began, now=None, weight=1):
        now = now or self.now()
        self._spent_s[kind] += weight * (now - began)
        self._longest_s[kind] = max(self._longest_s[kind], now - began)
        return now

    def before_io_wait(self, timeout):
        """Once in each turn, and not for each task: a look at this clock is a system call."""
        self._turn_began = self.note("turns", self._turn_began, time.thread_time())
        self.note("stalls", self._woken, time.monotonic())

    def after_io_wait(self, timeout):
        self._woken = time.monotonic()

    def collecting(self, phase, _):
        if threading.current_thread() is not threading.main_thread():
            return
        if phase == "start":
            self._collection_began = time.thread_time()
        else:
            began = self._collection_began
            self._collected_s += self.note("collector", began, time.thread_time()) - began

    def take(self):
        told = {
            "busy_s": time.thread_time() - self._began[0],
            "wall_s": time.monotonic() - self._began[1],
            "spent_s": self._spent_s,
            "longest_s": self._longest_s,
            "memory_bytes": 1024 * int(re.search(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[1]),
        }
        self._begin()
        return told


def timed(meter, kind, function, weight=1):
    @functools.wraps(function)
    def call(*arguments):
        began = meter.now()
        try:
            return function(*arguments)
        finally:
            meter.note(kind, began, weight=weight)

    return call


def sampled(meter, kind, function):
    """For short and frequent calls, to which timing each would add a tenth."""
    noted, calls = timed(meter, kind, function, SAMPLED_OF), itertools.cycle(range(SAMPLED_OF))
    return lambda *arguments: (function if next(calls) else noted)(*arguments)


def timed_requests(meter, dispatch):
    """Those that a program or an operator has asked for, from their message to their encoded reply. Waking up
    and moving their bytes is not included."""

    def dispatched(responder, event):
        began, meter.is_asked = meter.now(), True
        try:
            dispatch(responder, event)
        finally:
            meter.is_asked = False
        meter.note("asked", began)

    def either(responder, event):
        return (dispatched if event.method.number in ASKED else dispatch)(responder, event)

    return either


def timed_later(meter, function):
    """The same requests, if they had to wait."""
    noted = timed(meter, "asked", function)
    return lambda *arguments: (function if meter.is_asked else noted)(*arguments)


def timed_steps(meter, one):
    """A pass of background tasks, from one proposal to the next."""

    def steps(plan):
        running, outcomes = one(plan), None
        send = timed(meter, "decisions", running.send)
        try:
            while True:
                outcomes = yield send(outcomes)
        except StopIteration:
            return
        finally:
            running.close()

    return steps


async def serve(options, meter):
    """Until the standard input ends."""
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run, options, Carriers.standard(None))
        print(flush=True)
        while await trio.to_thread.run_sync(sys.stdin.readline):
            print(json.dumps(meter.take()), flush=True)
        nursery.cancel_scope.cancel()


def main():
    keys = json.loads(sys.argv[1])
    keys["peers"] = {int(node): address for node, address in keys["peers"].items()}
    cluster_id = bytes.fromhex(keys.pop("cluster_id"))
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    meter = Meter()
    for kind, places in KINDS.items():
        for owner, name in places:
            setattr(owner, name, (sampled if kind in SAMPLED else timed)(meter, kind, getattr(owner, name)))
    BackgroundPlan.one = timed_steps(meter, BackgroundPlan.one)
    Responder.take = timed_requests(meter, Responder.take)
    for name in ("_status", "_statfs", "_lookup_many"):
        setattr(MdsService, name, timed_later(meter, getattr(MdsService, name)))
    daemon._collect_seldom(in_short_pauses=True)
    gc.callbacks.append(meter.collecting)
    trio.run(serve, server.MdsOptions(MdsTable(**keys), cluster_id), meter, instruments=[meter])


if __name__ == "__main__":
    main()
