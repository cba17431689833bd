"""The mount watches the threads of programs in /proc. That neither stops it, nor changes what their calls do."""

import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from harness.daemons import audited_mount
from harness.programs import ROOT
from harness.waits import wait_until
from mount.test_mount_outages import frozen, prepared, waits_in_fuse

PTRACE_CONT, PTRACE_SEIZE = 7, 0x4206


@pytest.mark.release
def test_the_event_loop_makes_no_call_that_waits_for_another_process(fresh, tmp_path):
    fresh.up()
    report, other = tmp_path / "report", fresh.point
    point = fresh.mount("audited", program=(audited_mount.__file__, report))
    other.chmod(0o777)
    (other / "log").touch()
    (point / "log").stat()

    def was_watched(pid):
        return any(f"/{pid}/status" in line for line in report.read_text().splitlines())

    with fresh.unhung(90):
        report.touch()
        with prepared(point, "os.setuid(1234); os.mkdir('of a user')") as program:
            program.communicate(b"\n")
        assert was_watched(program.pid), "for its groups"
        with prepared(point, "os.chmod('log', 0o666); print(flush=True); input()") as program:
            program.stdin.write(b"\n")
            program.stdout.readline()
            (other / "log").chmod(0o644)
            program.communicate(b"\n")
        assert was_watched(program.pid), "for a reply in flight"
        with prepared(point, "os.statvfs('.')") as program, frozen(fresh, "mds"):
            program.stdin.write(b"\n")
            wait_until(lambda: was_watched(program.pid), "the mount looks for its signals")
            program.kill()
            program.wait(30)
        fresh.run("profile", point, "--", "cat", point / "log")
        (point / "large").write_bytes(bytes(3 << 20))
        (point / "races").mkdir()
        races = Path(audited_mount.__file__).parents[1] / "workloads/races.py"
        subprocess.run([sys.executable, races, other / "races", point / "races", "0.1", "Log"], check=True)
        lines = report.read_text().splitlines()
        report.unlink()
    assert not [line for line in lines if line.startswith("loop")]
    fresh.umount("audited")


def test_an_append_lands_once_if_a_debugger_discards_its_signal(fresh):
    fresh.up()
    (fresh.point / "log").touch()
    imports = f"sys.path.append({str(ROOT / 'tests')!r}); from harness.posix import libc"
    append = "libc.write_with_flags(log, b'line', 0, libc.RWF_DSYNC)"
    ptrace = ctypes.CDLL(None).ptrace
    with fresh.unhung(90), prepared(fresh.point, append, imports) as program:
        assert not ptrace(PTRACE_SEIZE, program.pid, 0, 0)
        with frozen(fresh, "mds"):
            program.stdin.write(b"\n")
            wait_until(lambda: waits_in_fuse(program), "it waits for the mount")
            os.kill(program.pid, signal.SIGTERM)
            time.sleep(2)
        while os.WIFSTOPPED(status := os.waitpid(program.pid, 0)[1]):
            ptrace(PTRACE_CONT, program.pid, 0, 0)
    assert (status, (fresh.point / "log").read_bytes()) == (0, b"line")
