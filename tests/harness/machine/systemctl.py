"""Stands in for systemctl(1) on the machines of machines.py, where systemd cannot be the first process.

It runs a unit's ExecStart with its User and Environment, and waits for READY=1. `enable` leaves a mark.
"""

import os
import pwd
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

PATIENCE_S = 60.0


def start(unit: str, pid_file: Path) -> None:
    settings = dict(re.findall(r"^(\w+)=(.*)", Path("/etc/systemd/system", unit).read_text(), re.MULTILINE))
    user = pwd.getpwnam(settings["User"])
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, open(f"/run/{unit}.log", "ab") as log:
        manager.bind(f"\0{unit}")
        env = dict([settings["Environment"].split("=")], NOTIFY_SOCKET=f"@{unit}")
        ids = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        process = subprocess.Popen(shlex.split(settings["ExecStart"]), env=env, stdout=log, stderr=log, **ids)
        for _ in range(int(PATIENCE_S * 10)):
            if select.select([manager], [], [], 0.1)[0] and b"READY=1" in manager.recv(4096):
                pid_file.write_text(str(process.pid))
                return
            if process.poll() is not None:
                break
    sys.exit(f"Job for {unit} failed: {Path(log.name).read_text()!r}")


def stop(pid_file: Path) -> None:
    pid = int(pid_file.read_text())
    os.kill(pid, signal.SIGTERM)
    for _ in range(int(PATIENCE_S * 10)):
        if not os.path.exists(f"/proc/{pid}/cwd"):
            return pid_file.unlink()
        time.sleep(0.1)
    sys.exit(f"{pid_file} does not stop")


def main(verb: str, *units: str) -> None:
    assert verb in ("daemon-reload", "enable", "disable", "start", "stop"), verb
    for unit in units:
        pid_file, mark = Path(f"/run/{unit}.pid"), Path(f"/run/{unit}.enabled")
        if verb == "enable":
            mark.touch()
        elif verb == "disable":
            mark.unlink()
        elif verb == "start" and not pid_file.exists():
            start(unit, pid_file)
        elif verb == "stop" and pid_file.exists():
            stop(pid_file)


if __name__ == "__main__":
    main(*sys.argv[1:])
