"""The shipped units: systemd accepts them, and their commands say to its socket what it waits for."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from harness.cluster import Cluster, require_fuse, shoal
from harness.daemons.scraping import own_host, value
from harness.mount_processes import kill_both
from harness.waits import wait_until
from shoalfs.cli.cluster import shipped
from shoalfs.process.config import render

UNITS = ("shoal-mds.service", "shoal-chunkserver.service", "shoal-mount@.service")


def test_systemd_accepts_the_units(tmp_path):
    python = tmp_path / "100% a python"
    python.symlink_to(sys.executable)
    names = (*UNITS, "shoal-tier.service", "shoal-sync@.service", "shoal-backup.service", "shoal-backup.timer")
    for name in names:
        (tmp_path / name).write_text(shipped.text(name, str(python)))
    files = [tmp_path / name.replace("@", "@mnt-shoal") for name in names]
    done = subprocess.run(["systemd-analyze", "verify", *files], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "shoal" not in done.stderr


class Unit:
    """Runs the commands of a unit, in the environment that systemd gives them."""

    def __init__(self, name, root):
        self.text = shipped.text(name).replace("%f", f"{root}/mnt").replace("${SHOAL_CONFIG}", f"{root}/shoal.toml")
        self.log = root / f"{name}.log"
        self.env = {**os.environ, "SHOAL_CONFIG": f"{root}/shoal.toml", "SHOAL_STATE": f"{root}/state"}

    def commands(self, key):
        return [shlex.split(line) for line in re.findall(f"^{key}=(.*)", self.text, re.MULTILINE)]

    @contextmanager
    def running(self, watchdog_s=3600):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as self.manager, open(self.log, "wb") as log:
            self.manager.bind(f"{self.log}.sock")
            self.manager.settimeout(60)
            env = self.env | {
                "NOTIFY_SOCKET": f"{self.log}.sock",
                "WATCHDOG_USEC": str(int(watchdog_s * 1e6)),
                "JOURNAL_STREAM": f"{self.log.stat().st_dev}:{self.log.stat().st_ino}",
            }
            self.process = subprocess.Popen(self.commands("ExecStart")[0], env=env, stderr=log)
            try:
                yield self
            finally:
                if self.process.poll() is None:
                    kill_both(self.process.pid)
                self.process.wait()

    def told(self, name):
        """The next message with this assignment."""
        for _ in range(1000):
            message = dict(line.split("=", 1) for line in self.manager.recv(4096).decode().splitlines())
            if name in message:
                return message
        raise AssertionError(name)

    def reload(self):
        env = self.env | {"MAINPID": str(self.process.pid)}
        return all(subprocess.run(command, env=env).returncode == 0 for command in self.commands("ExecReload"))

    def stop(self):
        self.process.terminate()
        self.told("STOPPING")
        assert self.process.wait(60) == 0

    def messages(self):
        """With their priorities. Each line must be JSON."""
        return [(line[:3], json.loads(line[3:])["message"]) for line in self.log.read_text().splitlines()]


def configure(root, log_format="json", **of_mds):
    mds = f"unix:{root}/m.sock"
    tables = {
        "log": {"format": log_format},
        "mds": {"listen": mds, "replicas": 1, "data_dir": f"{root}/mds", "metrics": f"{own_host()}:19800", **of_mds},
        "chunkserver": {"listen": f"unix:{root}/c.sock", "mds": [mds], "targets": [{"path": f"{root}/disk"}]},
        "mount": {"mds": [mds]},
    }
    (root / "shoal.toml").write_text(render(tables))


@pytest.mark.release
def test_units_start_reload_and_stop():
    require_fuse()
    metrics = f"{own_host()}:19800"
    with Cluster() as place, ExitStack() as stack:
        configure(place.root)
        units = [stack.enter_context(Unit(name, place.root).running()) for name in UNITS]
        mds = units[0]
        for unit in units:
            unit.told("READY")
        assert os.path.ismount(place.point)

        configure(place.root, scrub_period_ms=0)
        assert not mds.reload()
        mds.process.send_signal(signal.SIGHUP)
        assert "mds.scrub_period_ms" in mds.told("READY")["STATUS"]
        said = [(priority, message.split(":")[0]) for priority, message in mds.messages()]
        assert ("<3>", "not reloaded, the old configuration stays") in said
        assert value(metrics, "shoal_config_reload_failed") == 1
        assert all(unit.messages() for unit in units)

        scrubbed = "shoal_scrub_finished_timestamp_seconds"
        wait_until(lambda: value(metrics, scrubbed), "the first scrub has ended")
        first = value(metrics, scrubbed)
        configure(place.root, "text", scrub_period_ms=1000)
        for unit in units:
            assert unit.reload()
            assert int(unit.told("RELOADING")["MONOTONIC_USEC"])
            assert unit.told("READY")["STATUS"] == "serving"
            assert "\n<6>shoal.process.settings: reloaded: log.format = text" in unit.log.read_text()
        assert value(metrics, "shoal_config_reload_failed") == 0
        wait_until(lambda: value(metrics, scrubbed) > first, "the chunkserver scrubs with the new period")
        for unit in reversed(units):
            unit.stop()
        assert not os.path.ismount(place.point)


def test_watchdog_is_served_again_and_again():
    with Cluster() as place:
        configure(place.root)
        with Unit(UNITS[0], place.root).running(watchdog_s=0.4) as unit:
            assert [unit.told("WATCHDOG") for _ in range(3)] == [{"WATCHDOG": "1"}] * 3
            unit.stop()


def test_port_in_use_is_one_line_of_json_and_leaves_nothing():
    with Cluster() as place, socket.create_server((own_host(), 19800)):
        configure(place.root, "text")
        done = shoal("--log-format", "json", "mds", "run", "--config", place.root / "shoal.toml")
        assert done.returncode == 2
        assert "cannot listen on port 19800" in json.loads(done.stderr)["message"]
        assert not (place.root / "mds").exists()
