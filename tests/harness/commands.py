"""`shoal` commands without starting an interpreter for each of them, which takes longer than most commands do.

A process that has imported the whole program, and nothing else, forks one for each command: it has the arguments, the
environment, the working directory and the output of a command that was started, and a process id and a session of
signals like it. The servers that a command starts in its turn (`shoal up -d`) are forks, too: importing is most of
what their start costs. The tier `package`, the tier `system` and ./demo start them as users do.

The process ends when the one that asks it ends: its socket is closed then.
"""

import array
import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import logging
import os
import pkgutil
import runpy
import select
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace

import typer.main

REQUEST_BYTES_MAX = 128 * 1024
ROUTE = "SHOAL_TEST_ROUTE"  # see routes/choice.py
_FORCING = str(Path(__file__).parent / "routes/site")


class Commands:
    """The process that forks, seen from the one that asks. Calls of several threads may overlap. ``release``: the
    directory with another release's package; empty: this one. ``program``: the arguments of Python for one that ends
    as this module does."""

    def __init__(self, release: str = "", program: Sequence[str] = (__file__,)) -> None:
        self.pid = os.getpid()
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, *program, str(theirs.fileno())],
                cwd="/",
                env={**os.environ, "PYTHONPATH": release} if release else None,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # Ctrl-C is for who asks
            )

    def run(
        self,
        arguments: Sequence[str],
        *,
        env: dict[str, str],
        namespaces: Sequence[str],
        timeout_s: float,
        uid: int = 0,
        cwd: str = "/",
    ) -> subprocess.CompletedProcess[str]:
        """Run `shoal` with ``arguments`` in ``cwd``, in the ``namespaces`` at these paths; returns its exit code and
        what it printed. Raises TimeoutExpired, after it was killed, if it has not ended in time. With ``uid`` it
        runs as that user, in HOME."""
        pipes = [os.pipe() for _ in range(3)]  # stdout, stderr, and what became of it
        try:
            request = {"arguments": list(arguments), "env": env, "namespaces": namespaces, "uid": uid, "cwd": cwd}
            self._send(request, [fd for _, fd in pipes])
        finally:
            for _, writing in pipes:
                os.close(writing)
        out, err, outcome = _read_all([reading for reading, _ in pipes], timeout_s, arguments)
        return subprocess.CompletedProcess(list(arguments), int(outcome), out.decode(), err.decode())

    def start(self, arguments: Sequence[str], log: int, env: dict[str, str], namespaces: Sequence[str]) -> Server:
        """As :meth:`run`, in a session of its own and writing to ``log``. Returns once it is in the namespaces."""
        reading, writing = os.pipe()
        try:
            request = {"arguments": list(arguments), "env": env, "namespaces": namespaces, "is_server": True}
            self._send(request, [log, log, writing])
        finally:
            os.close(writing)
        return Server(arguments, reading)

    def close(self) -> None:
        self._socket.close()
        self._process.wait()

    def _send(self, request: dict, descriptors: list[int]) -> None:
        mask = os.umask(0)
        os.umask(mask)
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))
        self._socket.sendmsg([json.dumps(request | {"umask": mask}).encode()], [rights])


class Server:
    """A command that keeps running, with the methods of subprocess.Popen that tests use."""

    def __init__(self, arguments: Sequence[str], outcome: int) -> None:
        self.args = list(arguments)
        self.returncode: int | None = None
        self._outcome = outcome
        self.pid = _read_pid(outcome)

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            waiting = select.poll()
            waiting.register(self._outcome)
            if not waiting.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(self.args, timeout)
            self.returncode = int(os.read(self._outcome, 100))
            os.close(self._outcome)
        return self.returncode

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _read_pid(descriptor: int) -> int:
    line = b""
    while not line.endswith(b"\n"):
        received = os.read(descriptor, 1)
        assert received, "the command was not started"
        line += received
    return int(line)


def _read_all(descriptors: list[int], timeout_s: float, arguments: Sequence[str]) -> list[bytes]:
    """Everything up to the end of each of these, which are closed. The last one begins with a line of its own, the
    process id of the command."""
    parts: dict[int, bytes] = dict.fromkeys(descriptors, b"")
    give_up = time.monotonic() + timeout_s
    try:
        pid = _read_pid(descriptors[-1])
        with selectors.DefaultSelector() as selector:
            for descriptor in descriptors:
                selector.register(descriptor, selectors.EVENT_READ)
            while selector.get_map():
                ready = selector.select(give_up - time.monotonic())
                if not ready and time.monotonic() >= give_up:
                    os.kill(pid, signal.SIGKILL)
                    while os.read(descriptors[-1], 100):
                        pass  # until it has ended
                    raise subprocess.TimeoutExpired(list(arguments), timeout_s, *list(parts.values())[:2])
                for key, _ in ready:
                    received = os.read(key.fd, 1 << 16)
                    parts[key.fd] += received
                    if not received:
                        selector.unregister(key.fd)
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
    return list(parts.values())


_commands: dict[str, Commands] = {}  # by release
_making = threading.Lock()


def run_command(
    arguments: Sequence[object],
    *,
    env: dict[str, str],
    netns: str = "",
    namespaces: Sequence[str] = (),
    release: str = "",
    uid: int = 0,
    cwd: str = "/",
    timeout_s: float,
) -> subprocess.CompletedProcess[str]:
    """:meth:`Commands.run`, by a process of our own: a fork of us, which may be another user, has another one. It runs
    in the network ``netns``, or enters the ``namespaces`` at these paths in their order; a ``cgroup.procs`` among them
    is a cgroup to join."""
    namespaces = [f"/run/netns/{netns}"] if netns else list(namespaces)
    env = _with_path(env, release)  # for the processes that it starts
    return _of(release).run(
        [*map(str, arguments)], env=env, namespaces=namespaces, timeout_s=timeout_s, uid=uid, cwd=cwd
    )


def _with_path(env: Mapping[str, str], release: str) -> dict[str, str]:
    path = [ROUTE in env and _FORCING, release or env.get("PYTHONPATH")]
    return {**env, "PYTHONPATH": os.pathsep.join(filter(None, path))} if any(path) else dict(env)


def _of(release: str) -> Commands:
    with _making:
        if release not in _commands or _commands[release].pid != os.getpid():
            _commands[release] = Commands(release)
        return _commands[release]


def end(release: str) -> None:
    """No further command of this release will be run."""
    if release in _commands:
        _commands.pop(release).close()


def _read_at_start(env: Mapping[str, str]) -> dict[str, str]:
    """The variables that the loader, the interpreter or an import may read."""
    prefixes = "LD_", "PYTHON", "SHOAL_", "MALLOC_"
    return {name: value for name, value in env.items() if name.startswith(prefixes) and name != ROUTE}


_AT_START = _read_at_start(os.environ)


def can_fork(command: Sequence[object], env: Mapping[str, str]) -> bool:
    """Whether a fork behaves as this command would."""
    return [*command[:3]] == [sys.executable, "-m", "shoalfs"] and _read_at_start(env).items() <= _AT_START.items()


def start_server(
    command: Sequence[object],
    log: Path,
    *,
    env: Mapping[str, str] = os.environ,
    namespaces: Sequence[str] = (),
    may_fork: bool = True,
    release: str = "",
) -> Server | subprocess.Popen[bytes]:
    """Start ``command`` in ``/``, in a session of its own: as a fork if it can be. Only a fork takes ``namespaces``."""
    may_fork = may_fork and can_fork(command, env)
    env = _with_path(env, release)
    with open(log, "ab") as file:
        if may_fork:
            return _of(release).start([*map(str, command[3:])], file.fileno(), dict(env), namespaces)
        assert not namespaces
        pipes = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        return subprocess.Popen([*map(str, command)], cwd="/", env=env, start_new_session=True, **pipes)


# --- the process that forks ------------------------------------------------------------------------------------------
_for_checks: list[
    socket.socket
] = []  # on which a node asks for the worker of a check, unless it is in other namespaces


def serve(asked: socket.socket, *, forks_checks: bool = False) -> None:
    """Fork for each request until nobody asks any more."""
    checks, of_nodes = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    _for_checks.extend([of_nodes] if forks_checks else [])
    sockets = selectors.PollSelector()
    for one in (asked, checks):
        sockets.register(one, selectors.EVENT_READ)
    while True:
        ready = sockets.select()[0][0].fileobj
        message, ancillary, _, _ = ready.recvmsg(REQUEST_BYTES_MAX, socket.CMSG_SPACE(3 * array.array("i").itemsize))
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass  # who watched over a command has ended
        if not message:
            return
        (_, _, data) = ancillary[0]
        out, err, outcome = descriptors = array.array("i", data)
        if os.fork() == 0:
            asked.close()
            checks.close()
            _watch(json.loads(message), out, err, outcome)
        for descriptor in descriptors:
            os.close(descriptor)


def _watch(request: dict, out: int, err: int, outcome: int) -> None:
    """Report the process id of the command and how it ended."""
    try:
        if any(not one.startswith("/run/netns/") for one in request["namespaces"]):
            _for_checks.clear()
        if request["namespaces"] and request["namespaces"][0].endswith("/pid"):  # it applies to children only
            _enter(request["namespaces"].pop(0))
        pid = os.fork()
        if pid == 0:
            (_become_check if "check" in request else _become)(request, out, err, outcome)
        os.close(out)
        os.close(err)
        if "is_server" not in request:
            os.write(outcome, b"%d\n" % pid)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        os.write(outcome, b"%d" % code)
    finally:
        os._exit(0)


def _become_check(request: dict, stdin: int, stdout: int, outcome: int) -> None:
    from shoalfs.mds.check import worker

    try:
        with open(stdin) as sys.stdin, open(stdout, "w") as sys.stdout:
            sys.argv[1:] = request["check"]
            worker.main()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def _fork_checks(arguments: Sequence[str]) -> set[int]:
    """Returns the descriptors that a server with these arguments needs for that."""
    if arguments[0] != "mds" or not _for_checks:
        return set()
    importlib.import_module("forked_checks").use(_for_checks[0])  # this folder is on the path of this program
    return {_for_checks[0].fileno()}


def _become(request: dict, out: int, err: int, outcome: int) -> None:
    """Be the command, and end."""
    code = 1
    try:
        os.dup2(out, 1)
        os.dup2(err, 2)
        os.close(out)
        os.close(err)
        sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115 - the old one takes itself for a file
        os.umask(request["umask"])
        os.environ.clear()
        os.environ.update(request["env"])
        if ROUTE in os.environ:
            runpy.run_path(f"{_FORCING}/sitecustomize.py")
        for namespace in request["namespaces"]:
            _enter(namespace)
        os.chdir(request.get("cwd", "/"))
        if uid := request.get("uid"):
            os.setgroups([])
            os.setresgid(uid, uid, uid)
            os.setresuid(uid, uid, uid)
            os.chdir(os.environ["HOME"])
        if "is_server" in request:
            os.setsid()
            _fork_checks(request["arguments"])
            _forget_the_command()
            os.write(outcome, b"%d\n" % os.getpid())
        os.close(outcome)
        from shoalfs.__main__ import main

        code = main(request["arguments"])
        if "is_server" in request:
            threading._shutdown()
            atexit._run_exitfuncs()
        sys.stdout.flush()
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


class _Forked(subprocess.Popen):
    """What `Starting` of host/processes.py takes for ``python -P -m shoalfs ARGUMENT...``: a child of its caller, with
    the same descriptors, environment and directory."""

    def _execute_child(self, arguments, _program, _preexec, _close, pass_fds, cwd, env, *rest) -> None:
        stdin, _, _, stdout, _, stderr = rest[3:9]
        sys.stdout.flush()
        self.pid = os.fork()
        if self.pid != 0:
            self._child_created = True
            self._close_pipe_fds(*rest[3:9])
            return
        code = 1
        try:
            for own, given in enumerate((stdin, stdout, stderr)):
                os.dup2(given, own)
            _close_all_but({0, 1, 2, *pass_fds, *_fork_checks(arguments[4:])})
            _for_checks.clear()
            os.chdir(cwd)
            os.environ.clear()
            os.environ.update(env)
            _forget_the_command()
            from shoalfs.__main__ import main

            code = main(arguments[4:])
            threading._shutdown()
            atexit._run_exitfuncs()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)


def _popen(arguments, **options) -> subprocess.Popen:
    is_plain = options.keys() == {"stdin", "stdout", "stderr", "cwd", "env", "pass_fds"}
    is_alone = len(os.listdir("/proc/self/task")) == 1  # a thread that was joined may not have ended yet
    may_fork = is_plain and is_alone and arguments[:4] == [sys.executable, "-P", "-m", "shoalfs"]
    return (_Forked if may_fork else subprocess.Popen)(arguments, **options)


def _close_all_but(kept: set[int]) -> None:
    """The objects that owned them are never finalized: the caller's frames stay, and the process ends by _exit."""
    for number in {int(name) for name in os.listdir("/proc/self/fd")} - kept:
        with contextlib.suppress(OSError):  # that of the listing
            os.close(number)


def _forget_the_command() -> None:
    """Undo what a new interpreter would not inherit."""
    from shoalfs.process import umask
    from shoalfs.transport.rpc import activity

    for number in signal.valid_signals():
        if callable(signal.getsignal(number)) and number != signal.SIGRTMIN:  # that is of a sitecustomize module
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    logging.getLogger().handlers.clear()
    umask._users.clear()
    activity._RUN = os.urandom(8)


def _enter(namespace: str) -> None:
    if namespace.endswith("/cgroup.procs"):
        with open(namespace, "w") as members:
            members.write("0")
        return
    fd = os.open(namespace, os.O_RDONLY)
    if ctypes.CDLL(None, use_errno=True).setns(fd, 0) != 0:
        raise OSError(ctypes.get_errno(), f"setns {namespace}")
    os.close(fd)


def _import_everything() -> None:
    """Also what commands import when they need it, and what the parser of the command line makes when it is used."""
    import shoalfs.cli
    import shoalfs.host
    from shoalfs.__main__ import app

    for package in (shoalfs.host, shoalfs.cli):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    for name in ("mds.server", "chunkserver.server", "fs.vfs.parts", "fs.vfs.connection", "fs.handover.succession"):
        importlib.import_module(f"shoalfs.{name}")
    shoalfs.host.processes.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": _popen})
    typer.main.get_command(app).make_context("shoal", ["status"])
    gc.freeze()  # or the first collection of each fork would copy every page


if __name__ == "__main__":
    _import_everything()
    serve(socket.socket(fileno=int(sys.argv[1])), forks_checks=True)
