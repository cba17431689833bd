"""What one call costs the leader's Python thread, and how many calls a saturated leader answers. Needs root.

Real metadata nodes, with TLS on loopback. Each client has a connection, a session and a directory of its own, and one
request in flight. The calls: a lookup, a commit of 1,000 bytes as after fsync, and a mkdir. "Alone": one client, and
the processor time of the leader's main thread for each call. "Saturated": all clients, while a cgroup limits the whole
leader to a share of one processor. With --against, the rounds alternate between two installations. Figures are medians.
"""

import argparse
import itertools
import os
import select
import socket
import ssl
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

import xxhash
from msgspec.msgpack import decode, encode

from harness.daemons.scraping import own_host
from harness.machine import cgroup
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.messages.packed_files import packed
from shoalfs.transport.carriers import signing
from shoalfs.transport.wire.session import Hello

CLUSTER = bytes(range(16))
PORT = 18_300
START_S = 30
WHO = m.ROOT_CREDENTIALS
HEADER = struct.Struct("<4sBBHHHQIII")  # and its checksum: docs/internals/transport.md
HELLO, REQUEST, REPLY = 1, 2, 3
CALLS = ("lookup", "commit", "mkdir")


class Client:
    """A client of the leader.

    It uses a blocking socket, so that it costs less than the leader, and the same whatever the transport does.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        node: int,
        *,
        reads_only: bool = False,
        role: str = m.CLIENT,
        cluster: bytes = CLUSTER,
    ) -> None:
        self.socket = context.wrap_socket(socket.create_connection((own_host(), PORT + node), START_S))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream = self.socket.makefile("rb")
        self._numbers = itertools.count(1)
        self.session, self._packs = 0, False
        self.send(HELLO, Hello(cluster_id=cluster, newest=NEWEST_VERSION, reads_only=reads_only, role=role))
        self.receive(HELLO)
        if role == m.CLIENT and not reads_only:
            opening = m.OpenSession(os.urandom(16), "bench", wants_map=False)
            self.session = self.change(m.Op.OPEN_SESSION, opening, m.SessionOpened).session

    def send(self, kind: int, message, method: int = 0) -> None:
        number, deadline_ms = (next(self._numbers), 30_000) if kind == REQUEST else (0, 0)
        self._send_frame(kind, encode(message), method, number, deadline_ms)

    def _send_frame(self, kind: int, control: bytes, method: int, number: int, deadline_ms: int) -> None:
        fields = HEADER.pack(b"\x89SHL", 1, kind, 0, method, 0, number, len(control), 0, deadline_ms)
        self.socket.sendall(fields + struct.pack("<I", xxhash.xxh3_64_intdigest(fields) & 0xFFFF_FFFF) + control)

    def receive(self, kind: int = REPLY) -> bytes:
        """Recalls are acknowledged meanwhile: this client caches nothing."""
        while True:
            fields = HEADER.unpack_from(self._stream.read(HEADER.size + 4))
            control = self._stream.read(fields[7] + fields[8])[: fields[7]]
            if fields[2] == kind:
                return control
            if fields[2] != REQUEST:
                raise ConnectionError(f"frame of kind {fields[2]}, status {fields[5]}: {control!r}")
            answer = m.Invalidated() if fields[4] == m.INVALIDATE.number else m.WrittenBack(True)
            self._send_frame(REPLY, encode(answer), 0, fields[6], 0)

    def _propose(self, op: m.Op, request) -> None:
        command = m.command_of(op, request, 0, next(self._numbers))
        self.send(REQUEST, m.Mutate(self.session, (command,)), m.MUTATE.number)

    def _outcome(self) -> m.Outcome:
        (outcome,) = decode(self.receive(), type=m.Mutated).outcomes
        assert not outcome.code, outcome
        return outcome

    def change(self, op: m.Op, request, reply=m.Entry):
        self._propose(op, request)
        return decode(self._outcome().body, type=reply)

    def call(self, method, request) -> bytes:
        self.send(REQUEST, request, method.number)
        return self.receive()

    def renew(self) -> None:
        self._packs = decode(self.call(m.RENEW, m.Renew(self.session)), type=m.Renewed).takes_packed_files

    def as_sent(self, steps: list[m.Step]) -> tuple[m.Step, ...]:
        """The steps as a mount sends them after this client's last renewal."""
        return tuple(packed(steps) if self._packs else steps)

    def end_session(self) -> None:
        self.change(m.Op.END_SESSION, m.EndSession(self.session), object)

    def enter(self, directory: int) -> None:
        self._directory = directory
        self._file = self.change(m.Op.CREATE, m.Create(WHO, directory, b"file", 0o644, exclusive=True)).inode.ino

    def begin(self, call: str) -> None:
        if call == "lookup":
            self.send(REQUEST, m.Lookup(WHO, self._directory, b"file", self.session), m.LOOKUP.number)
        elif call == "commit":
            self._propose(m.Op.COMMIT_INLINE, m.CommitInline(self._file, (m.Patch(0, os.urandom(8) * 125),)))
        else:
            self._propose(m.Op.MKDIR, m.Mkdir(WHO, self._directory, os.urandom(8).hex().encode(), 0o755))

    def finish(self, call: str) -> None:
        self.receive() if call == "lookup" else self._outcome()


def certify(root: Path) -> ssl.SSLContext:
    """Write the certificates of all roles. Returns the context of the clients."""
    secret, now_s = signing.new_key(), int(time.time())
    authority = signing.new_authority(secret, "shoal", CLUSTER.hex(), now_s)
    (root / "ca.pem").write_bytes(authority)
    for role in ("metadata", "storage", "operator", "client"):
        key = signing.new_key()
        holder = signing.Holder(role, role, own_host(), signing.public_of(key))
        (root / f"{role}.pem").write_bytes(signing.issue(authority, secret, holder, now_s, 90 * 86_400))
        (root / f"{role}.key").touch(0o600)
        (root / f"{role}.key").write_bytes(key)
    return context_of(root, "client")


def context_of(root: Path, role: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=root / "ca.pem")
    context.check_hostname = False
    context.load_cert_chain(root / f"{role}.pem", root / f"{role}.key")
    return context


def start_nodes(stack: ExitStack, shoal: Path, root: Path, count: int, first: int = 1) -> dict[int, int]:
    """Returns their process ids. Sessions last long, because clients renew them only between figures."""
    addresses = {node: f"tcp:{own_host()}:{PORT + node}" for node in range(first, first + count)}
    peers, pids = ", ".join(f'{node} = "{address}"' for node, address in addresses.items()), {}
    for node, address in addresses.items():
        (config := root / f"{node}.toml").write_text(
            f'[cluster]\nid = "{CLUSTER.hex()}"\n'
            f'[tls]\nca = "{root}/ca.pem"\ncert = "{root}/metadata.pem"\nkey = "{root}/metadata.key"\n'
            "[mds]\nreplicas = 1\n"
            f'node = {node}\nlisten = "{address}"\ndata_dir = "{root}/{node}"\npeers = {{ {peers} }}\n'
            "session_ttl_ms = 20000\n"
        )
        with open(root / "log", "ab") as log:
            process = stack.enter_context(subprocess.Popen([shoal, "mds", "run", "--config", config], stderr=log))
        stack.callback(process.terminate)
        pids[node] = process.pid
    return pids


def find_leader(context: ssl.SSLContext, root: Path, count: int, first: int = 1) -> tuple[int, Client]:
    for attempt in range(10 * START_S):
        with suppress(ConnectionError):
            return (node := first + attempt % count), Client(context, node)
        time.sleep(0.1)
    sys.exit(f"no leader within {START_S} s:\n{(root / 'log').read_text()}")


def busy_ns(pid: int) -> int:
    """The processor time of a process's main thread."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])


def load(clients: list[Client], active: int, call: str, seconds: float, pid: int) -> tuple[float, float]:
    """Returns calls a second, and microseconds of the main thread of ``pid`` for each."""
    for client in clients:
        client.renew()
    waiting = {client.socket.fileno(): client for client in clients[:active]}
    count, began, before_ns = 0, time.monotonic(), busy_ns(pid)
    with select.epoll() as poll:
        for descriptor, client in waiting.items():
            poll.register(descriptor, select.EPOLLIN)
            client.begin(call)
        while waiting:
            for descriptor, _ in poll.poll(START_S) or sys.exit(f"no answer within {START_S} s"):
                waiting[descriptor].finish(call)
                count += 1
                if time.monotonic() < began + seconds:
                    waiting[descriptor].begin(call)
                else:
                    del waiting[descriptor]
    return count / (time.monotonic() - began), (busy_ns(pid) - before_ns) / count / 1000


def measure(shoal: Path, nodes: int, options: argparse.Namespace) -> dict[str, float]:
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
        limit = stack.enter_context(cgroup.made("cpu")) or sys.exit("cannot make a cgroup: run this as root")
        context = certify(root)
        pids = start_nodes(stack, shoal, root, nodes)
        node, first = find_leader(context, root, nodes)
        made = [first.change(m.Op.MKDIR, m.Mkdir(WHO, ROOT_INODE, b"%d" % n, 0o755)) for n in range(options.clients)]
        first.end_session()  # with its leases
        clients, figures = [Client(context, node) for _ in made], {}
        for client, directory in zip(clients, made, strict=True):
            client.enter(directory.inode.ino)
        for call in options.calls:
            _, figures[f"{call} alone, us"] = load(clients, 1, call, options.seconds, pids[node])
        limit.throttle(pids[node], options.percent)
        for call in options.calls:
            rate, busy_us = load(clients, len(clients), call, options.seconds, pids[node])
            figures |= {f"{call} saturated, us": busy_us, f"{call} saturated, calls/s": rate}
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shoal", type=Path, default=Path(sys.executable).with_name("shoal"), help="to measure")
    parser.add_argument("--against", type=Path, metavar="SHOAL", help="the command of another installation")
    parser.add_argument("--nodes", type=int, nargs="+", choices=(1, 3, 5), default=(1, 3))
    parser.add_argument("--calls", nargs="+", choices=CALLS, default=CALLS)
    parser.add_argument("--clients", type=int, default=128)
    parser.add_argument("--percent", type=int, default=25, help="of a processor, for the saturated leader; 10 or more")
    parser.add_argument("--seconds", type=float, default=2, help="for each figure; at most 15")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", type=Path, default="/var/tmp", help="for the nodes' stores and logs")
    options = parser.parse_args()
    commands = [options.shoal, *filter(None, [options.against])]
    for nodes in options.nodes:
        rows = defaultdict(lambda: [[] for _ in commands])
        for _, (column, shoal) in itertools.product(range(options.rounds), enumerate(commands)):
            for name, figure in measure(shoal, nodes, options).items():
                rows[name][column].append(figure)
        print(f"nodes: {nodes:<21}{'this':>8}" + (f"{'other':>8}{'ratio':>8}" if options.against else ""))
        for name, columns in rows.items():
            this, *others = map(statistics.median, columns)
            print(f"{name:28}{this:8.0f}" + "".join(f"{other:8.0f}{this / other:8.2f}" for other in others), flush=True)


if __name__ == "__main__":
    main()
