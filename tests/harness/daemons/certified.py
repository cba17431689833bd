"""A cluster of real daemons that speak TLS on loopback, and certificates with roles for its machines."""

import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import asynccontextmanager
from pathlib import Path

import trio

import shoalfs
from harness.cluster import COMMAND_S, NEW_CLUSTER, shoal
from harness.commands import start_server
from harness.daemons.scraping import own_host
from harness.kept_logs import keep_logs
from harness.mount_processes import kill_both
from harness.waits import wait_until
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.host import mountinfo, mountpoint
from shoalfs.host.connection import locate
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.client.session import caches_nothing, open_session
from shoalfs.transport.carriers import signing
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

_CLUSTER = bytes(range(16))
_ports = itertools.count(18_400, 10)
_numbers = itertools.count(1)


def _is_mounted(point):
    return any(str(mount.point) == str(point) for mount in mountinfo.mounts())


class Certified:
    """One metadata node and three chunkservers; chunks have two copies, and 256 KiB at most. The machine "admin" is an
    operator. ``mds``, ``chunkserver``: other lines for these tables. Without ``tls`` the certificates are not used."""

    def __init__(self, *, tls=True, mds="replicas = 2\nchunk_bytes = 262144", chunkserver=""):
        self._tls, self._mds_lines, self._chunkserver_lines = tls, mds, chunkserver
        self._began_s = time.monotonic()
        self.root = Path(tempfile.mkdtemp(prefix="shoal-"))
        self.root.chmod(0o711)
        self._port = next(_ports)
        self.node = f"tcp:{own_host()}:{self._port}"
        self._key = signing.new_key()
        self._authority = signing.new_authority(self._key, "shoal", _CLUSTER.hex(), int(time.time()))
        (self.root / "ca.pem").write_bytes(self._authority)
        self._processes = {}
        self._points = []
        self.admin = self.machine("admin", "operator")

    def __enter__(self):
        try:
            mds = f'listen = "{self.node}"\ndata_dir = "{self.root}/mds-data"\n{self._mds_lines}'
            self.machine("mds", "metadata", f"[mds]\n{mds}")
            self.start("mds")
            for number in (1, 2, 3):
                name = f"disk{number}"
                (self.root / f"{name}-data").mkdir(mode=0o700)
                self.machine(
                    name,
                    "storage",
                    f'[chunkserver]\nname = "{name}"\nlisten = "tcp:{own_host()}:{self._port + 1 + number}"\n'
                    f'mds = ["{self.node}"]\nadded_targets = "{self.root}/{name}.added"\n{self._chunkserver_lines}\n'
                    f'[[chunkserver.targets]]\npath = "{self.root}/{name}-data"',
                )
                self.start(name)
            self.wait_up()
        except BaseException:
            self.__exit__(AssertionError)
            raise
        return self

    def __exit__(self, failure, *_):
        for point in self._points:
            if _is_mounted(point):
                shoal("umount", "-l", point)
        for process in self._processes.values():
            if process.poll() is None:
                kill_both(process.pid)
            process.wait()
        if failure is not None:
            print(self.logs())
        keep_logs(self.root, self.root.name, self._began_s)
        shutil.rmtree(self.root)

    def logs(self):
        return "\n".join(f"--- {log.name}\n{log.read_text()[-3000:]}" for log in sorted(self.root.glob("*.log")))

    def machine(self, name="", role="client", tables=""):
        """Certifies a machine, by default a client with a new name. Returns the name."""
        name, key = name or f"gpu-{next(_numbers)}", signing.new_key()
        holder = signing.Holder(name, role, own_host(), signing.public_of(key))
        self.certify(
            name, key, signing.issue(self._authority, self._key, holder, int(time.time()), 86_400 * 90), tables
        )
        return name

    def machine_without_role(self):
        """As openssl makes it for the manual's own authority."""
        name, root = f"plain-{next(_numbers)}", self.root
        (root / "ca.key").write_bytes(self._key)
        subprocess.run(
            f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} -CA ca.pem "
            f"-CAkey ca.key -addext basicConstraints=CA:false -keyout {name}.key -out {name}.pem".split(),
            cwd=root,
            check=True,
            capture_output=True,
        )
        self.certify(name, (root / f"{name}.key").read_bytes(), (root / f"{name}.pem").read_bytes())
        return name

    def certify(self, name, key, certificate, tables=""):
        (self.root / f"{name}.pem").write_bytes(certificate)
        (self.root / f"{name}.key").touch(0o600)
        (self.root / f"{name}.key").write_bytes(key)
        tls = f'[tls]\nca = "{self.root}/ca.pem"\ncert = "{self.root}/{name}.pem"\nkey = "{self.root}/{name}.key"\n'
        mount = f'mds = ["{self.node}"]\n' + "".join(f'{key} = "{value}"\n' for key, value in NEW_CLUSTER.items())
        Path(self.config(name)).write_text(
            f'[cluster]\nid = "{_CLUSTER.hex()}"\n{tls if self._tls else ""}[mount]\n{mount}{tables}\n'
        )

    def config(self, name):
        return str(self.root / f"{name}.toml")

    # --- processes ---------------------------------------------------------------------------------------------------

    def _spawn(self, name, *arguments, program=(sys.executable, "-m", "shoalfs")):
        env = {key: value for key, value in os.environ.items() if not key.startswith("SHOAL_")}
        may_fork = not any("holder" in str(word) for word in arguments)  # which repeats its command line
        log = self.root / f"{name}.log"
        self._processes[name] = start_server([*program, *arguments], log, env=env, may_fork=may_fork)

    def start(self, name):
        self._spawn(name, "mds" if name == "mds" else "chunkserver", "run", "--config", self.config(name))

    def process(self, name):
        """Of a server, or of the mount whose point has this name."""
        return self._processes[name]

    def restart(self, name):
        self._processes[name].kill()
        self._processes[name].wait()
        self.start(name)

    def wait_up(self):
        def is_up():
            done = self.attempt("target", "list", "-o", "json")
            time.sleep(0.2)
            return not done.returncode and [row["state"] for row in json.loads(done.stdout)] == ["up"] * 3

        wait_until(is_up, "all targets are up", COMMAND_S)

    def mount(self, name, options="", **program):
        point = self.root / f"mnt{next(_numbers)}"
        point.mkdir()
        self._points.append(point)
        self._spawn(point.name, "mount", point, *self.mount_arguments(name, options), **program)
        process = self._processes[point.name]
        wait_until(lambda: process.poll() is not None or _is_mounted(point), "it is mounted", COMMAND_S)
        assert process.poll() is None, self.logs()
        mountpoint.wait_answers(str(point), COMMAND_S)
        return point

    def mount_arguments(self, name, options=""):
        return "--config", self.config(name), "--state", self.root / f"{name}-state", "-o", options

    def umount(self, point):
        """By a signal: after umount(2) a copy in the mount namespace of another test would keep the process."""
        self._processes[point.name].terminate()
        assert self._processes[point.name].wait(COMMAND_S) == 0, self.logs()

    # --- clients -----------------------------------------------------------------------------------------------------

    def attempt(self, *arguments, machine="admin"):
        return shoal(*arguments, "--config", self.config(machine))

    def run(self, *arguments):
        """A command of the operator that has to succeed; returns its stdout."""
        done = self.attempt(*arguments)
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    def allow(self, name, path, *options):
        return json.loads(self.run("client", "allow", name, "--path", path, "--json", *options))

    def counters(self):
        """What the leader has counted."""

        async def ask():
            async with self.network("admin", m.ADMIN) as network:
                return (await LeaderFinder(network, [self.node], 30_000).call(m.STATUS, m.GetStatus())).body.counters

        return trio.run(ask)

    def connect(self, name, root=""):
        return shoalfs.connect(config=self.config(name), root=root)

    @asynccontextmanager
    async def network(self, name, role=m.CLIENT):
        carriers = locate(None, self.config(name), None).carriers()
        with single_error():
            async with open_network(carriers, Hello(cluster_id=_CLUSTER, role=role), caches_nothing()) as network:
                yield network

    @asynccontextmanager
    async def session(self, name):
        """A session without caches, with ``network`` and ``chunks`` as further attributes."""
        with single_error():
            async with self.network(name) as network, open_session(network, [self.node], name) as session:
                session.network, session.chunks = network, ChunkClient(network, session.permits)
                yield session
