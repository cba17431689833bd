"""The messages of sd_notify(3), and signals around the start and the end."""

import os
import socket
import subprocess
import sys

import pytest

from shoalfs.process.service_manager import ServiceManager

SERVER = """
import signal, trio, trio.testing
from shoalfs.process import daemon

async def serve(*, task_status):
    signal.raise_signal(signal.SIGHUP)
    await trio.testing.wait_all_tasks_blocked()
    task_status.started()
    await trio.testing.wait_all_tasks_blocked()
    signal.raise_signal(signal.SIGTERM)
    try:
        await trio.sleep_forever()
    finally:
        signal.raise_signal(signal.SIGHUP)

signal.signal(signal.SIGHUP, signal.%s)
daemon.set_up_logging("info")
daemon.run(serve, daemon.Readiness.from_environment())
"""


@pytest.mark.parametrize("inherited", ["SIG_DFL", "SIG_IGN"])
def test_sighup_ends_neither_the_start_nor_the_shutdown(inherited):
    name = f"shoal-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as manager:
        manager.bind(f"\0{name}")
        env = {**os.environ, "NOTIFY_SOCKET": f"@{name}"}
        done = subprocess.run([sys.executable, "-c", SERVER % inherited], env=env, capture_output=True, check=True)
        assert [manager.recv(4096).split()[0] for _ in range(2)] == [b"READY=1", b"STOPPING=1"]
    assert b"SIGHUP" in done.stderr


@pytest.mark.parametrize(("usec", "pid_offset", "seconds"), [("3000000", 0, 3), ("3000000", 1, 0), ("soon", 0, 0)])
def test_watchdog_is_of_this_process_only(monkeypatch, usec, pid_offset, seconds):
    monkeypatch.setenv("WATCHDOG_USEC", usec)
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid() + pid_offset))
    assert ServiceManager.from_environment().watchdog_s == seconds
    assert "WATCHDOG_USEC" not in os.environ


def test_manager_that_is_gone_is_logged_once(tmp_path, caplog):
    manager = ServiceManager(str(tmp_path / "gone"))
    manager.notify(READY=1)
    manager.notify(WATCHDOG=1)
    assert caplog.text.count("cannot notify") == 1
