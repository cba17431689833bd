"""A recall waits for an inode only while the kernel may still build it."""

import subprocess
import threading

from harness.cluster import wait_until
from shoalfs.fs.fuse.entries_in_flight import SENT_ENTRY, THREADS_MAX, UNSEEN_THREAD_S, EntriesInFlight
from shoalfs.fs.native.interface import NothingNative


class Threads(NothingNative):
    asked, native = False, b""

    def has_asked(self, thread, since):
        return self.asked

    def entries_sent(self, within_s):
        return self.native


def test_reply_to_a_runnable_thread_counts_until_its_next_request_or_the_limit():
    threads, now, me = Threads(), [0.0], threading.get_native_id()
    entries = EntriesInFlight(threads, lambda: now[0])
    entries.sent(me, [4])
    entries.sent(me, [5, 6])
    now[0] = 0.9
    assert entries.among({4, 5, 7}, 1.0) == {5}
    assert not entries.among({5}, 0.8)
    threads.asked, threads.native = True, SENT_ENTRY.pack(me, 0.5, 7)
    assert entries.among({5, 7}, 1.0) == {7}


def test_thread_that_sleeps_or_has_ended_is_not_waited_for():
    entries = EntriesInFlight(Threads(), lambda: 0.0)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as program:
        entries.sent(program.pid, [5])
        wait_until(lambda: not entries.among({5}, 1.0), "it sleeps")
    assert not entries.among({5}, 1.0)


def test_unseen_threads_do_not_replace_each_other_and_are_waited_for_briefly():
    now = [0.0]
    entries, inodes = EntriesInFlight(Threads(), lambda: now[0]), range(THREADS_MAX + 5)
    for ino in inodes:
        entries.sent(0, [ino])
    assert entries.among(set(inodes), 1.0) == set(inodes[5:])
    now[0] = UNSEEN_THREAD_S
    assert not entries.among(set(inodes), 1.0)
