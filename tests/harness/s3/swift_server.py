"""A real S3 server for a test: OpenStack Swift with its S3 layer, and memcached, on loopback and in a directory.

``python -P swift_server.py KIND DIRECTORY`` runs one of its servers; :class:`Swift` starts and stops them all. Its
packages are imported in processes of their own, because they change much that is global.
"""

import contextlib
import http.client
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

KEY, SECRET = "test:tester", "secret-of-the-test"
BUCKET = "cold"
_KINDS = ("account", "container", "object", "proxy")
_READY_S = 60.0
_COMMON = """[DEFAULT]
bind_ip = 127.0.0.1
bind_port = {port}
workers = 0
user = {user}
swift_dir = {directory}
devices = {directory}/devices
mount_check = false
disable_fallocate = true
log_address = {directory}/no-syslog
eventlet_debug = false
"""
_STORAGE = """
[pipeline:main]
pipeline = {kind}-server

[app:{kind}-server]
use = egg:swift#{kind}
"""
_PROXY = """
[pipeline:main]
pipeline = catch_errors gatekeeper healthcheck cache listing_formats bulk s3api tempauth copy slo proxy-server

[app:proxy-server]
use = egg:swift#proxy
account_autocreate = true
error_suppression_interval = 1

[filter:catch_errors]
use = egg:swift#catch_errors

[filter:gatekeeper]
use = egg:swift#gatekeeper

[filter:healthcheck]
use = egg:swift#healthcheck

[filter:cache]
use = egg:swift#memcache
memcache_servers = 127.0.0.1:{memcached}

[filter:listing_formats]
use = egg:swift#listing_formats

[filter:bulk]
use = egg:swift#bulk

[filter:s3api]
use = egg:swift#s3api

[filter:tempauth]
use = egg:swift#tempauth
user_test_tester = {secret} .admin

[filter:copy]
use = egg:swift#copy

[filter:slo]
use = egg:swift#slo
"""
_SWIFT = """[swift-hash]
swift_hash_path_suffix = of
swift_hash_path_prefix = test

[storage-policy:0]
name = one
default = yes
"""


class Swift:
    """``with Swift(directory) as swift:`` gives an empty bucket at ``swift.endpoint``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._reserved = {name: _reserve_port() for name in (*_KINDS, "memcached")}
        self._ports = {name: reserved.getsockname()[1] for name, reserved in self._reserved.items()}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.endpoint = f"http://127.0.0.1:{self._ports['proxy']}"

    def __enter__(self) -> Swift:
        try:
            self._write()
            self.start()
            self._make_bucket()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        for reserved in self._reserved.values():
            reserved.close()

    def start(self) -> None:
        """Returns when it answers."""
        memcached = shutil.which("memcached")
        assert memcached, "memcached is not installed: ./check clients installs it"
        port = str(self._ports["memcached"])
        user = ["-u", "nobody"] if os.geteuid() == 0 else []
        self._run("memcached", [memcached, "-l", "127.0.0.1", "-p", port, "-U", "0", "-m", "16", *user])
        for kind in _KINDS:
            self._run(kind, [sys.executable, "-P", __file__, kind, str(self._directory)])
        until = time.monotonic() + _READY_S
        while not self._is_healthy():
            ended = [name for name, process in self._processes.items() if process.poll() is not None]
            assert not ended, f"{ended[0]} has ended: {self._log(ended[0])}"
            assert time.monotonic() < until, f"swift does not answer: {self._log('proxy')}"
            time.sleep(0.1)

    def stop(self) -> None:
        """End all its processes. What is stored stays."""
        for process in self._processes.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # each leads a group of its own
            process.wait()
        self._processes.clear()

    def pause(self, *, stopped: bool) -> None:
        """It accepts connections and does not answer, or goes on."""
        for process in self._processes.values():
            os.killpg(process.pid, signal.SIGSTOP if stopped else signal.SIGCONT)

    def _run(self, name: str, command: list[str]) -> None:
        with open(self._directory / f"{name}.log", "ab") as log:
            self._processes[name] = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def _log(self, name: str) -> str:
        return (self._directory / f"{name}.log").read_text(errors="replace")[-2000:]

    def _is_healthy(self) -> bool:
        """Whether all servers accept connections, and the proxy answers."""
        for port in self._ports.values():
            try:
                socket.create_connection(("127.0.0.1", port), timeout=2).close()
            except OSError:
                return False
        connection = http.client.HTTPConnection("127.0.0.1", self._ports["proxy"], timeout=2)
        try:
            connection.request("GET", "/healthcheck")
            return connection.getresponse().status == 200
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    def _make_bucket(self) -> None:
        """Through Swift's own protocol: a bucket is a container of the key's account. Swift counts errors, and takes a
        server that was not ready yet for a broken one at first."""
        connection = http.client.HTTPConnection("127.0.0.1", self._ports["proxy"], timeout=20)
        until = time.monotonic() + _READY_S
        status = 0
        while status not in (201, 202):
            connection.request("GET", "/auth/v1.0", headers={"X-Auth-User": KEY, "X-Auth-Key": SECRET})
            answer = connection.getresponse()
            answer.read()
            token = answer.getheader("X-Auth-Token", "")
            connection.request("PUT", f"/v1/AUTH_test/{BUCKET}", headers={"X-Auth-Token": token})
            answer = connection.getresponse()
            text = answer.read()
            status = answer.status
            if status not in (201, 202):
                assert time.monotonic() < until, f"no bucket: {status} {text!r}: {self._log('proxy')}"
                time.sleep(0.5)
        connection.close()

    def _write(self) -> None:
        (self._directory / "devices/disk").mkdir(parents=True)
        (self._directory / "swift.conf").write_text(_SWIFT)
        user = os.environ.get("USER") or "root"
        for kind in _KINDS:
            common = _COMMON.format(port=self._ports[kind], user=user, directory=self._directory)
            own = (
                _PROXY.format(memcached=self._ports["memcached"], secret=SECRET)
                if kind == "proxy"
                else _STORAGE.format(kind=kind)
            )
            (self._directory / f"{kind}.conf").write_text(common + own)
        rings = [f"{kind}={self._ports[kind]}" for kind in _KINDS if kind != "proxy"]
        command = [sys.executable, "-P", __file__, "rings", str(self._directory), *rings]
        made = subprocess.run(command, capture_output=True, text=True, check=False)
        assert made.returncode == 0, made.stderr


def _reserve_port() -> socket.socket:
    """While it is open, Linux gives its port to no other test's connection. A server with SO_REUSEADDR can listen."""
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return reserved


def make_rings(directory: str, ports: list[str]) -> None:
    """Say for each kind that all of it is on our one disk."""
    from swift.common.ring import RingBuilder

    for kind, port in (one.split("=") for one in ports):
        ring = RingBuilder(part_power=2, replicas=1, min_part_hours=0)
        place = {"ip": "127.0.0.1", "port": int(port), "device": "disk"}
        ring.add_dev({"id": 0, "region": 1, "zone": 1, "weight": 1.0, **place})
        ring.rebalance()
        ring.get_ring().save(f"{directory}/{kind}.ring.gz")


def serve(kind: str, directory: str) -> None:
    """Run one server. It looks for ``swift.conf`` where it is told to before anything else is imported."""
    from swift.common import utils

    utils.SWIFT_CONF_FILE = f"{directory}/swift.conf"
    from importlib import import_module

    sys.argv = [f"swift-{kind}-server", f"{directory}/{kind}.conf"]
    sys.exit(import_module(f"swift.{'obj' if kind == 'object' else kind}.server").main())


if __name__ == "__main__":
    if sys.argv[1] == "rings":
        make_rings(sys.argv[2], sys.argv[3:])
    else:
        serve(sys.argv[1], sys.argv[2])
