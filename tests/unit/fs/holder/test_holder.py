"""When a supervisor takes its server for dead, and when it gives up (fs/holder)."""

import signal
import socket
import subprocess
import sys
from unittest.mock import Mock

import pytest

from harness.waits import wait_until
from shoalfs.base.errors import UserError, VersionMismatch
from shoalfs.fs.handover.records import FORMAT, OLDEST_FORMAT
from shoalfs.fs.holder.process import is_passed_trial
from shoalfs.fs.holder.restart_policy import DEATHS_MAX, ENDS_MAX, FAILED_STARTS_MAX, RestartPolicy
from shoalfs.fs.holder.server import Server
from shoalfs.fs.holder.status import UPGRADE


def test_servers_that_serve_for_a_while_are_replaced_for_ever():
    policy = RestartPolicy()
    assert not any(policy.ended(4.0 * number, has_served=number % 3 == 0) for number in range(10_000))


def test_successors_that_never_serve_end_the_restarts():
    policy = RestartPolicy()
    assert not policy.ended(0.0, has_served=True)
    assert not any(policy.ended(1.0, has_served=False) for _ in range(FAILED_STARTS_MAX - 1))
    assert "in a row" in policy.ended(1.0, has_served=False)


def test_successors_wait_for_the_cluster_as_long_as_calls_would():
    hard, limited = RestartPolicy(), RestartPolicy(outage_limit_s=60.0)
    for policy in (hard, limited):
        assert not policy.ended(1_000.0, has_served=True)
        assert not policy.waited(1_299.0)
    assert not any(hard.waited(1_300.0 + 30 * number) for number in range(10_000))
    assert "for 300 s" in limited.waited(1_300.0)


@pytest.mark.parametrize(("pause_s", "may_replace"), [(1.0, False), (401.0, True)])
def test_a_mount_that_keeps_dying_stays_dead(pause_s, may_replace):
    policy = RestartPolicy()
    for number in range(DEATHS_MAX):
        assert policy.may_replace
        policy.died(number * pause_s)
    assert policy.may_replace == may_replace


def test_a_request_that_kills_each_server_ends_the_restarts():
    policy = RestartPolicy()
    assert not any(policy.ended(0.1 * number, has_served=True) for number in range(ENDS_MAX - 1))
    assert "100 of its processes" in policy.ended(10.0, has_served=True)


def test_a_server_without_its_main_thread_counts_as_ended_before_it_can_be_reaped():
    script = "import ctypes as c, threading as t, time; t.Thread(target=time.sleep, args=(99,)).start(); "
    ours, theirs = socket.socketpair()
    with ours, theirs, subprocess.Popen([sys.executable, "-c", script + "c.CDLL(None).pthread_exit(0)"]) as child:
        server = Server(child.pid, ours)
        try:
            wait_until(lambda: not server.has_main_thread(), "its main thread ends")
            assert not server.is_reaped()
        finally:
            server.send(signal.SIGKILL)


@pytest.mark.parametrize(
    ("number", "refusal"),
    [
        (OLDEST_FORMAT - 1, "hand it over to"),
        (OLDEST_FORMAT, "old cluster"),
        (FORMAT + 1, "mount again"),
    ],
)
def test_a_trial_fails_for_records_or_a_cluster_that_this_release_cannot_take_over(monkeypatch, number, refusal):
    monkeypatch.setenv(UPGRADE, f'{{"format": {number}, "is_trial": true}}')
    with pytest.raises((UserError, VersionMismatch), match=refusal):
        is_passed_trial(Mock(side_effect=VersionMismatch("old cluster")))
