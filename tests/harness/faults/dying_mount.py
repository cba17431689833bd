"""`shoal`, with servers that die at chosen moments: ``dying_mount.py SWITCH mount ...``.

What the file SWITCH contains at that moment decides:

* ``reply``: before the reply to each request that changes something or opens a file, unless it has come again;
* ``command``: as soon as the command of such a request has left;
* ``series``: before the reply to every 40th removal that is answered without a task, and to some such rmdirs;
* ``records``: just before or after one in a hundred commits of its records;
* ``0``: the next successor after its first commit of records, the one behind it after its second, and so on;
* ``start``: before a successor serves;
* ``fault``: a task in the background raises, once.

With ``once`` before a moment, only the next one counts.
"""

import itertools
import os
import random
import signal
import sys
from contextlib import contextmanager
from pathlib import Path

import trio

from shoalfs.__main__ import main
from shoalfs.fs.data import writeback
from shoalfs.fs.handover import requests
from shoalfs.fs.handover.records import Records
from shoalfs.fs.handover.succession import Succession
from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds.client.request_batcher import RequestBatcher
from shoalfs.mds.messages import Op

SUCCESSORS_KILLED = 5
SWITCH = Path(sys.argv[1])
answering, restore, run, carry_out, write = (
    requests.Requests.answering,
    Succession.restore,
    Parts.run,
    RequestBatcher.carry_out,
    Records.write,
)
removed, removals = requests.Requests.removed_at_once, itertools.count()
first_time: set[int] = set()
commits = itertools.count()  # of this server; the holder, from which each is forked, makes none


def is_set(moment: str) -> bool:
    return SWITCH.read_text().removeprefix("once ") == moment


def reset() -> None:
    SWITCH.write_text("")


def die_at(moment: str) -> None:
    if is_set(moment):
        if SWITCH.read_text() != moment:
            reset()
        os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def answering_or_dying(self, unique, thread=0):
    if not unique & requests.RESENT:
        first_time.add(unique)
    with answering(self, unique, thread):
        yield
    if unique in first_time:
        die_at("reply")


async def carry_out_or_die(self, *arguments):
    if requests.current().unique not in first_time or not is_set("command"):
        return await carry_out(self, *arguments)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(carry_out, self, *arguments)
        for _ in range(requests.current().unique // 2 % 8):  # some have left by then, some have not
            await trio.lowlevel.checkpoint()
        return die_at("command")


def write_or_die(self, changes):
    lot = random.randrange(200)  # Python seeds it anew in each fork, so that successors die at other places
    if lot == 0:
        die_at("records")
    write(self, changes)
    if lot == 1:
        die_at("records")
    if SWITCH.read_text() == str(number := next(commits)):
        SWITCH.write_text(str(number + 1) if number + 1 < SUCCESSORS_KILLED else "")
        os.kill(os.getpid(), signal.SIGKILL)


def removed_or_die(self, unique, op, inode):
    removed(self, unique, op, inode)
    if is_set("series") and (next(removals) % 40 == 39 or (op == Op.RMDIR and inode.ino % 4 == 0)):
        self._last_removal.commit()
        die_at("series")


def restore_or_die(self, *arguments):
    locks = restore(self, *arguments)
    die_at("start")
    return locks


async def run_or_fail(self):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, self)
        while not is_set("fault"):
            await trio.sleep(0.02)
        reset()
        raise ZeroDivisionError("made for the test")


requests.Requests.answering, Succession.restore = answering_or_dying, restore_or_die
Parts.run, RequestBatcher.carry_out, Records.write = run_or_fail, carry_out_or_die, write_or_die
requests.Requests.removed_at_once = removed_or_die
writeback._PERIOD_S = 3_600.0  # no test depends on being quicker than write-back
sys.exit(main(sys.argv[2:]))
