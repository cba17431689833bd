"""Who is let in over loopback TCP without certificates: real users, real sockets, the kernel's own table."""

import ctypes
import errno
import os
import socket
import time
import traceback
from contextlib import ExitStack, contextmanager

import msgspec
import pytest
import trio

from harness.frames import Decoder, encode_head
from harness.in_process.echo_server import CLUSTER, ECHO, Number, Place
from harness.users import NOBODY, run_as
from shoalfs.base.errors import NotAllowed, PeerUnreachable, from_wire
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.transport.carriers import local_peer
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.local_peer import Stranger, user_of_peer
from shoalfs.transport.wire.frame import Kind
from shoalfs.transport.wire.session import Hello

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be somebody else")

OTHER = 1234
_CLONE_NEWUSER = 0x1000_0000
_PR_SET_DUMPABLE = 4
HELLO = encode_head(
    Kind.HELLO, msgspec.msgpack.encode(Hello(cluster_id=CLUSTER, name="stranger", newest=NEWEST_VERSION))
)
REQUEST = encode_head(Kind.REQUEST, msgspec.msgpack.encode(Number(1)), method=1, request_id=1, deadline_ms=1000)


def become_root_of_a_namespace(outside):
    """As `unshare -r`: root, with a user namespace of his own in which nobody else has a number."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_DUMPABLE, 1)  # who changed his user may not write to his own files in /proc
    if libc.unshare(_CLONE_NEWUSER):
        raise OSError(ctypes.get_errno(), "unshare")
    with open("/proc/self/uid_map", "w") as file:
        file.write(f"0 {outside} 1")
    assert os.geteuid() == 0


@contextmanager
def child(function):
    """``function`` in a process of its own, for as long as the block lasts."""
    pid = os.fork()
    if pid == 0:
        try:
            function()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    try:
        yield
    finally:
        os.kill(pid, 9)
        os.waitpid(pid, 0)


def connect_as(address, family, uid, *, in_namespace=False):
    """Connects and says something, as somebody else, and stays."""

    def run():
        os.setgroups([])
        os.setresgid(uid, uid, uid)
        os.setresuid(uid, uid, uid)
        if in_namespace:
            become_root_of_a_namespace(uid)
        with socket.socket(family) as sock:
            sock.connect(address)
            sock.send(b"x")
            time.sleep(60)

    return run


def table_only(monkeypatch):
    """A kernel that refuses the question."""

    def refused(*_):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(local_peer, "_ask_kernel", refused)


PLACES = [
    (socket.AF_INET, "127.0.0.1", socket.AF_INET, "127.0.0.1"),
    (socket.AF_INET6, "::1", socket.AF_INET6, "::1"),
    (socket.AF_INET6, "::ffff:127.0.0.1", socket.AF_INET, "127.0.0.1"),
    (socket.AF_INET, "127.0.0.1", socket.AF_INET6, "::ffff:127.0.0.1"),
]


@pytest.mark.long
@pytest.mark.parametrize("in_namespace", [False, True])
@pytest.mark.parametrize("uid", [0, NOBODY, OTHER])
@pytest.mark.parametrize(("family", "ip", "their_family", "their_ip"), PLACES)
@pytest.mark.parametrize("by", ["netlink", "table"])
def test_the_user_at_the_other_end(by, family, ip, their_family, their_ip, uid, in_namespace, monkeypatch):
    if by == "table":
        table_only(monkeypatch)
    else:
        monkeypatch.setattr(local_peer, "_search_tables", None)  # not needed
    with socket.socket(family) as listener:
        listener.settimeout(10)
        listener.bind((ip, 0))
        listener.listen()
        there = (their_ip, listener.getsockname()[1])
        with child(connect_as(there, their_family, uid, in_namespace=in_namespace)):
            accepted, _ = listener.accept()
            with accepted:
                assert accepted.recv(1) == b"x"
                assert user_of_peer(accepted) == uid


@pytest.mark.parametrize("by", ["netlink", "table"])
@pytest.mark.parametrize("reset", [False, True])
def test_a_closed_socket_is_nobodys(by, reset, monkeypatch):
    """The kernel shows it as root's."""
    if by == "table":
        table_only(monkeypatch)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        peer = socket.create_connection(listener.getsockname())
        accepted, _ = listener.accept()
        peer.send(b"x")
        if reset:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        peer.close()
        with accepted:
            assert user_of_peer(accepted) is None


def test_a_socket_that_nobody_has_accepted_is_nobodys():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as ours:
        assert user_of_peer(ours) is None
        with listener.accept()[0]:
            assert user_of_peer(ours) == os.geteuid()


def test_who_has_no_number_here_is_a_stranger():
    """A server in a container with users of its own: all users outside look like one, who may be the server's own."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def look():
            become_root_of_a_namespace(NOBODY)
            with socket.create_connection(listener.getsockname()) as ours:
                ours.recv(1)
                try:
                    return user_of_peer(ours)
                except Stranger as error:
                    return str(error)

        with child(lambda: answer_all(listener)):
            assert "no number" in run_as(look)


def answer_all(listener):
    while True:
        accepted, _ = listener.accept()
        accepted.send(b"x")


def test_a_kernel_that_tells_nothing(monkeypatch):
    def hidden(path, *_):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)

    table_only(monkeypatch)
    monkeypatch.setattr(local_peer, "open", hidden, raising=False)
    with ExitStack() as sockets:
        listener = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        sockets.enter_context(socket.create_connection(listener.getsockname()))
        accepted = sockets.enter_context(listener.accept()[0])
        with pytest.raises(Stranger, match=r"Operation not permitted.*unix:.*\[tls\]"):
            user_of_peer(accepted)


# --- servers and diallers --------------------------------------------------------------------------------------------
def say_hello(address):
    """What a server answers to a hello and a request that come together: pairs of a frame's kind and its error."""

    def run():
        heard = []
        decoder = Decoder()
        with socket.create_connection(address, timeout=10) as sock:
            sock.send(HELLO + REQUEST)
            while data := sock.recv(4096):
                for frame in decoder.frames(data):
                    heard.append((frame.header.kind.name, frame.header.status, frame.control.decode("utf8", "replace")))
                    if frame.header.kind is Kind.REPLY:
                        return heard
        return heard

    return run


@pytest.fixture
def place(nursery):
    return Place(Carriers.standard(), "tcp:127.0.0.1:0", nursery)


def socket_address(server):
    host, _, port = server.address.removeprefix("tcp:").rpartition(":")
    return host, int(port)


async def test_another_user_is_told_to_go_and_nothing_he_asks_is_done(place):
    server = await place.start()
    ((kind, status, text),) = await trio.to_thread.run_sync(run_as, say_hello(socket_address(server)))
    assert kind == "ERROR"
    assert isinstance(from_wire(status, text), NotAllowed)
    assert "only root may connect" in text
    assert "Unix socket" in text
    assert "[tls]" in text
    assert "\n" not in text
    assert server.service.counters["requests"] == 0
    assert server.service.counters["hellos_refused"] == 1


async def test_root_is_let_in(place):
    server = await place.start()
    heard = await trio.to_thread.run_sync(run_as, say_hello(socket_address(server)), 0, 0)
    assert [kind for kind, _, _ in heard] == ["HELLO", "REPLY"]


@pytest.mark.parametrize("uid", [0, NOBODY, OTHER])
async def test_a_server_of_somebody_lets_in_him_and_root(place, monkeypatch, uid):
    monkeypatch.setattr("os.geteuid", lambda: NOBODY)
    server = await place.start()
    heard = await trio.to_thread.run_sync(run_as, say_hello(socket_address(server)), uid, uid)
    assert [kind for kind, _, _ in heard] == (["ERROR"] if uid == OTHER else ["HELLO", "REPLY"])


def serve_as(listener, uid):
    """Answers to whoever comes as a server of this cluster would, and keeps what it is told after that."""

    def run():
        os.setresgid(uid, uid, uid)
        os.setresuid(uid, uid, uid)
        while True:
            answer_one(listener.accept()[0])

    return run


def answer_one(accepted):
    decoder = Decoder()
    while data := accepted.recv(4096):
        for frame in decoder.frames(data):
            if frame.header.kind is Kind.HELLO:
                accepted.send(HELLO)
            else:
                accepted.send(
                    encode_head(Kind.REPLY, msgspec.msgpack.encode(Number(7)), request_id=frame.header.request_id)
                )


async def call(place, port):
    """The answer, or why there is none."""
    async with place.network() as network:
        try:
            return (await network.call(f"tcp:127.0.0.1:{port}", ECHO, Number(1))).body.value
        except PeerUnreachable as error:
            return str(error)


async def test_nothing_is_sent_to_whoever_took_the_port(place):
    """A server's process is another user's than that of the one who served there first."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with child(serve_as(listener, 0)):
            assert await call(place, port) == 7
        with child(serve_as(listener, OTHER)):
            assert f"uid {OTHER} listens there" in await call(place, port)
        with child(serve_as(listener, 0)):
            assert await call(place, port) == 7


async def test_root_may_use_the_server_of_anybody(place):
    with socket.create_server(("127.0.0.1", 0)) as listener, child(serve_as(listener, OTHER)):
        assert await call(place, listener.getsockname()[1]) == 7


@pytest.mark.long
@pytest.mark.parametrize(("server", "fine"), [(0, True), (NOBODY, True), (OTHER, False)])
async def test_others_use_their_own_servers_and_those_of_root(place, monkeypatch, server, fine):
    monkeypatch.setattr("os.geteuid", lambda: NOBODY)
    with socket.create_server(("127.0.0.1", 0)) as listener, child(serve_as(listener, server)):
        answer = await call(place, listener.getsockname()[1])
        assert answer == 7 if fine else "nothing is sent to it" in answer
