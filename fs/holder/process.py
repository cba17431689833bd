"""The supervisor's loop: it forks the server of a mount, and another one whenever that ends and the mount does not.

The supervisor has /dev/fuse too, so that **successor** serves, and programs go on. Before Linux 6.9, or when successors
keep dying (`fs/holder/restart_policy.py`), the mount is **dead**: programs get ENOTCONN, and the successor only
commits. Then the supervisor forks a server that **replaces** the dead mount by a new one, if that is safe
(`fs/fuse/replacement.py`).

The supervisor has the memory in which servers keep their records (`fs/handover`), and the lock of the session file.
It talks to no cluster, answers no request, and has one thread. It has imported the whole program, so a successor
begins within milliseconds, shares those pages with it, and is of the same release whatever was installed since.

**A handover** (SIGUSR2) brings in the installation that `shoal handover` runs from, or else what the supervisor's own
has now. The supervisor first runs it as a trial, which reads the configuration and compares the format of the records;
if that is older, it also finds out whether it can use the cluster. Then the server commits its streams, and records
further ones. Then the supervisor executes the installation, with its descriptors open. The server works all that time;
it gives way when the new supervisor is ready to fork.
"""

import gc
import importlib
import json
import logging
import math
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, NoReturn

import msgspec

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.versions import OLDEST_RELEASE
from shoalfs.fs.fuse import replacement
from shoalfs.fs.fuse.binding import loader
from shoalfs.fs.fuse.kernel_cache import refuse_requests, resend_requests
from shoalfs.fs.handover import succession
from shoalfs.fs.handover.records import FORMAT, OLDEST_FORMAT
from shoalfs.fs.handover.succession import BEGAN, ENDED, Inheritance, Memory
from shoalfs.fs.holder import status
from shoalfs.fs.holder.restart_policy import RestartPolicy
from shoalfs.fs.holder.server import GAVE_WAY, GIVE_WAY, NOTICE, Server, ViaSupervisor
from shoalfs.host import mountinfo, processes, unmounting
from shoalfs.host.previous_session import SessionFile, locked_session_file
from shoalfs.mds.client.session import NoPreviousSession
from shoalfs.process.daemon import READY, WAITING, Readiness
from shoalfs.process.interpreter import installed_python
from shoalfs.process.log_file import LogFile
from shoalfs.version import __version__

log = logging.getLogger("shoal.fs.holder")

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD)
# Modules that other mounts import on demand.
_IMPORTED_LATE: Final = ("shoalfs.mds.client.filesystems", "shoalfs.mds.client.renewal", "shoalfs.process.metrics")
_LOOK_S: Final = 0.2  # no signal indicates that only the main thread of the server has ended
_EXIT_S: Final = 10.0  # for the exit status of the last server, whose threads may get little time on a busy machine
_GIVE_WAY_S: Final = 1.0  # after this time the server is killed
_TRIAL_S: Final = 60.0
_REFUSING_S: Final = 10.0
_HUNG_S: Final = 10.0  # a server that does not answer before a handover is replaced, and loses its streams
_WAITED_S: Final = 10.0  # a server that says that it waits, and fails after this time, has not found the cluster
_AGAIN_S: Final = 1.0  # between two attempts to replace a dead mount; commands can lock its session file meanwhile
# For oom_score_adj. The kernel never kills the supervisor. It kills the server only if that is the last choice, as when
# the server alone fills its cgroup, which would hang otherwise.
_SUPERVISOR_OOM_SCORE: Final = -1000
_SERVER_OOM_SCORE: Final = -999


class _Trial(msgspec.Struct, frozen=True):
    """The beginning of what is handed over, in every release."""

    format: int
    is_trial: bool


class _Handed(_Trial, frozen=True):
    """Descriptors and counters, for the program that the supervisor executes."""

    memory: Memory
    device: int
    session_file: int | None
    server: int
    channel: int
    takeovers: int
    handovers: int


def is_passed_trial(try_cluster: Callable[[], None]) -> bool:
    """Whether a supervisor has started this program only as a trial. Raises if that fails: UserError, or what
    ``try_cluster`` raises."""
    text = os.environ.get(status.UPGRADE)
    if text is None or not (trial := msgspec.json.decode(text, type=_Trial)).is_trial:
        return False
    if trial.format > FORMAT:
        raise UserError(f"this release keeps records of format {FORMAT}, the mount of {trial.format}: mount again")
    if trial.format < OLDEST_FORMAT:
        raise UserError(f"it runs a release before {OLDEST_RELEASE}: hand it over to that one first, or mount again")
    if trial.format < FORMAT:  # its cluster may be too old for this release, and then the mount would die
        try_cluster()
    return True


def hold(
    arguments: list[str], point: str, session_file_path: str, readiness: Readiness, outage_limit_s: float
) -> Inheritance | int:
    """Become the supervisor of the mount that ``shoal`` makes with ``arguments``.

    Returns in each server that is forked, with its inheritance; and in the supervisor at the end, with its exit code.
    Raises ShoalError when it gives up. ``outage_limit_s``: as in :class:`RestartPolicy`.
    """
    text = os.environ.pop(status.UPGRADE, None)
    for name in _IMPORTED_LATE:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()  # or a server's collector would copy all pages that it shares with the supervisor
    _set_oom_score(_SUPERVISOR_OOM_SCORE)
    supervisor = _Supervisor(arguments, point, session_file_path, readiness, outage_limit_s)
    return supervisor.run(None if text is None else msgspec.json.decode(text, type=_Handed))


class _Supervisor:
    def __init__(
        self, arguments: list[str], point: str, session_file_path: str, readiness: Readiness, outage_limit_s: float
    ) -> None:
        self._python = installed_python()
        self._command = [self._python, "-P", "-m", "shoalfs", *arguments]  # of the last handover that has begun
        self._point = point
        self._session_file_path = session_file_path
        self._readiness = readiness
        self._log_file = LogFile()
        self._restarts = RestartPolicy(outage_limit_s)
        self._device: int | None = None
        self._has_begun = False  # the records may have something for a successor
        self._death = ""  # why the mount is dead, while it is
        self._crash = ""  # for `shoal status`
        self._server: Server
        self._lingering: list[Server] = []  # servers that have ended, and are not reaped yet
        self._takeovers = self._handovers = self._deaths = 0
        self._refusal = ""
        self._trial: tuple[subprocess.Popen[bytes], IO[bytes], float] | None = None  # its output, and its deadline
        self._is_tried = False  # the trial has passed
        self._kill_at: float | None = None  # the server was asked to give way
        self._is_handing_over = self._is_stopping = False
        self._signalled, self._wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def run(self, handed: _Handed | None) -> Inheritance | int:
        signal.set_wakeup_fd(self._wake, warn_on_full_buffer=False)
        self._handlers = {number: signal.signal(number, lambda *_: None) for number in _SIGNALS}
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        if handed is not None:
            self._go_on(handed)
        else:
            self._memory = Memory.make()
            self._previous = locked_session_file(self._session_file_path)  # until all its processes have ended
            if (inheritance := self._fork()) is not None:
                return inheritance
        while True:
            self._wait()
            if not self._has_ended():
                self._advance_handover()
                continue
            if self._needs_successor():
                inheritance = self._start_successor()
            elif self._death and self._may_replace():
                inheritance = self._start_replacement()
            else:
                return self._end()
            if inheritance is not None:
                return inheritance

    # --- servers -----------------------------------------------------------------------------------------------------

    def _fork(self) -> Inheritance | None:
        """Fork a server. Returns its inheritance in the server, and None in the supervisor."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        supervisor_pid = os.getpid()
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            if pid := os.fork():
                theirs.close()
                self._server = Server(pid, ours)
                self._publish_status()
                return None
            ours.close()
            signal.set_wakeup_fd(-1)
            os.close(self._signalled)
            os.close(self._wake)
            for number, handler in self._handlers.items():
                signal.signal(number, handler)
            signal.signal(GIVE_WAY, _give_way)
            self._readiness.redirect(os.dup(theirs.fileno()), ViaSupervisor(theirs, self._readiness.manager.watchdog_s))
            _set_oom_score(_SERVER_OOM_SCORE)
            return Inheritance(
                *(self._memory, self._device, theirs, supervisor_pid, self._previous or NoPreviousSession()),
                takeovers=self._takeovers,
                programs_go_on=not (self._death and self._has_begun),
                replaces=bool(self._death) and not self._has_begun,
                crash=self._crash,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)

    def _wait(self) -> None:
        """Wait for signals and for messages of the server, and act on them."""
        waiting = select.poll()
        waiting.register(self._signalled, select.POLLIN)
        waiting.register(self._server.channel, select.POLLIN)
        if any(events & select.POLLHUP for _, events in waiting.poll(_LOOK_S * 1000)):
            time.sleep(0.002)  # the server is ending
        self._listen()
        self._watch()
        self._heed_signals()
        self._lingering = [server for server in self._lingering if not server.is_reaped()]

    def _heed_signals(self) -> None:
        with suppress(BlockingIOError):
            for number in os.read(self._signalled, 256):
                self._heed(number)

    def _watch(self) -> None:
        """Be the watchdog of the server. That of systemd would end both processes."""
        manager, server = self._readiness.manager, self._server
        if not manager.watchdog_s:
            return
        manager.notify(WATCHDOG=1)
        if server.is_serving and not self._is_stopping and time.monotonic() - server.heard_s > manager.watchdog_s:
            log.error("process %d has hung for %g s, and is killed", server.pid, manager.watchdog_s)
            server.heard_s = time.monotonic()
            server.send(signal.SIGABRT)  # it writes its stacks
            server.send(signal.SIGCONT)

    def _pass_on(self, notice: dict[str, str]) -> None:
        if "WATCHDOG" in notice:
            self._server.heard_s = time.monotonic()
        elif self._server.is_serving and not self._death:
            self._readiness.manager.notify(**notice)
        if "STOPPING" in notice:
            self._server.heard_s = math.inf  # its last commit has time limits of its own

    def _listen(self) -> None:
        for message, descriptors in self._server.messages():
            if descriptors:
                self._device, self._has_begun = descriptors[0], True
            elif message == BEGAN:
                self._has_begun, self._death = True, ""
            elif message in (succession.COMMITTING, succession.RECORDED, succession.UNRECORDED):
                self._server.streams = message if self._is_tried else None
            elif message.startswith(NOTICE):
                self._pass_on(json.loads(message.removeprefix(NOTICE)))
            elif message == ENDED:
                self._server.is_last = True
            elif message == READY:
                self._serves()
            elif message.startswith(WAITING):
                self._server.has_waited = True
                self._readiness.pass_on(message.removeprefix(WAITING).decode(errors="replace").strip())
            else:
                self._server.failure = message.decode(errors="replace").strip()

    def _serves(self) -> None:
        self._server.is_serving, self._server.heard_s = True, time.monotonic()
        if self._deaths + self._takeovers and not self._death:
            log.info("process %d serves %s", self._server.pid, self._point)
        if self._is_handing_over:
            self._is_handing_over, self._handovers = False, self._handovers + 1
        self._publish_status()
        if not self._death:
            self._readiness.ready()
        if self._is_stopping:
            self._server.send(signal.SIGTERM)

    def _heed(self, number: int) -> None:
        if number == signal.SIGUSR2:
            self._begin_trial()
        elif number == signal.SIGUSR1:
            self._server.send(signal.SIGUSR1)  # it writes its stacks
        elif number == signal.SIGHUP and not sys.stderr.isatty():
            with suppress(OSError):  # the server reports it
                self._log_file.reopen()
            if self._server.is_serving:
                self._server.send(signal.SIGHUP)
        elif number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            self._readiness.manager.notify(STOPPING=1, STATUS="shutting down")
            if self._is_stopping:
                self._server.send(signal.SIGKILL)
                self._give_up("a second signal has ended it")
            self._is_stopping = True
            self._publish_status()
            if self._server.is_serving or not self._takeovers:  # a successor has to commit what it inherits
                self._server.send(signal.SIGTERM)

    def _needs_successor(self) -> bool:
        """Not if the server has ended the mount, or could not mount the filesystem."""
        server = self._server
        if server.exit_code == 0 or server.is_last:
            return False
        return self._has_begun and bool(self._takeovers or server.is_serving or not server.failure)

    def _has_ended(self) -> bool:
        server = self._server
        if not server.is_reaped():
            if server.has_main_thread():
                return False
            self._listen()
            # Its other threads end a moment later, unless one waits for a page, which only a successor can answer.
            give_up = time.monotonic() + (_EXIT_S if server.is_last else _LOOK_S)
            while not server.is_reaped() and time.monotonic() < give_up:
                time.sleep(0.002)
        self._listen()
        return True

    def _retire(self) -> bool:
        """Let go of the server that has ended. Returns whether it has only waited for the cluster in vain."""
        ended = self._server
        ended.channel.close()
        if not ended.is_reaped():
            self._lingering.append(ended)
        has_waited = ended.has_waited and time.monotonic() - ended.started_s > _WAITED_S
        return has_waited and ended.exit_code == 1 and not ended.is_serving

    def _start_successor(self) -> Inheritance | None:
        """Returns as :meth:`_fork`. Raises ShoalError if it gives up."""
        ended, was_asked, self._kill_at = self._server, self._kill_at is not None, None
        why = ""
        if self._retire():
            if self._is_stopping:
                self._give_up("it was stopped while its last changes were waiting for the cluster")
            if self._device is not None:
                resend_requests(self._device)  # a program can be killed while its request waits to be received
                why = self._restarts.waited(time.monotonic())
        elif not was_asked:
            self._deaths += 1
            if not self._death:
                self._crash = f"its server {ended.end}, and a successor has taken over (crashes so far: {self._deaths})"
            why = self._restarts.ended(time.monotonic(), has_served=ended.is_serving)
            if why and self._death:
                self._give_up(f"{why}; the last one {ended.end}")
        if not self._death and (why or self._device is None):
            self._let_die(f"{why}; the last one {ended.end}" if why else f"its process {ended.end}")
        elif not was_asked:
            log.error("process %d %s: a successor takes over %s", ended.pid, ended.end, self._point)
        time.sleep(self._restarts.pause_s)
        self._takeovers += 1
        return self._fork()

    # --- a dead mount ------------------------------------------------------------------------------------------------

    def _let_die(self, why: str) -> None:
        self._close_device()
        self._death, self._crash = why, f"it has died and was mounted again, so its programs may have failed: {why}"
        self._restarts.died(time.monotonic())
        self._readiness.manager.notify(STATUS="dead, committing its last changes")
        log.error("%s is dead, and a successor commits for it: %s", self._point, why)

    def _close_device(self) -> None:
        """A thread that waits for a page keeps the connection, so requests are refused until all servers are gone."""
        give_up = time.monotonic() + _REFUSING_S
        while not all(server.is_reaped() for server in (self._server, *self._lingering)) and time.monotonic() < give_up:
            if self._device is not None:
                resend_requests(self._device)
                refuse_requests(self._device)
            time.sleep(0.01)
        if self._device is not None:
            os.close(self._device)
            self._device = None

    def _may_replace(self) -> bool:
        """Whether a new mount is to take the place of the dead one. The session file is unlocked first, so that a
        command that waits for it can unmount that one, or mount there itself."""
        has_waited, was_attempt = self._retire(), not self._has_begun
        has_failed = was_attempt and not has_waited
        if has_failed and (self._server.is_last or self._restarts.ended(time.monotonic(), has_served=False)):
            return False
        if self._previous is not None:
            self._previous.close()
            self._previous = None
        self._heed_signals()
        if was_attempt and not self._is_stopping:
            time.sleep(_AGAIN_S)
            self._heed_signals()
        here = [one for one in mountinfo.mounts() if one.point == self._point]
        if self._is_stopping or not self._restarts.may_replace or not (here and here[-1].is_shoal):
            return False
        if why := replacement.obstacle(here):
            log.error("%s stays dead: %s", self._point, why)
            return False
        return unmounting.wait_ended([self._session_file_path], _AGAIN_S)

    def _start_replacement(self) -> Inheritance | None:
        """Returns as :meth:`_fork`."""
        if self._has_begun:
            log.warning("%s: a new mount takes the place of the dead one", self._point)
        self._memory = succession.continue_losses(self._memory)
        self._has_begun, self._takeovers = False, 0
        self._previous = locked_session_file(self._session_file_path)
        return self._fork()

    # --- the end -----------------------------------------------------------------------------------------------------

    def _end(self) -> int:
        """The mount has ended, or could not be made. The server has written why."""
        status.remove(status.path_of(self._session_file_path), os.getpid())
        server = self._server
        if self._death:
            outcome = "the mount is dead, and was not replaced"
            raise ShoalError(f"mount: {self._point}: {self._death}: {outcome}: read the log, then mount it again")
        if server.exit_code is None or server.exit_code < 0:
            when = "after its last commit" if server.is_last else "before it served"
            raise ShoalError(f"mount: {self._point}: its process {server.end} {when}: read the log")
        if server.exit_code:
            self._readiness.failed(server.failure)
        return server.exit_code

    def _give_up(self, why: str) -> NoReturn:
        """End the mount without a commit of what it has recorded. Raises ShoalError."""
        status.remove(status.path_of(self._session_file_path), os.getpid())
        self._close_device()
        unmounting.note_loss(self._session_file_path, unmounting.MAY_BE_LOST)
        lost = "the mount is dead, and its uncommitted changes are lost"
        raise ShoalError(f"mount: {self._point}: {why}: {lost}: read the log, then mount it again")

    def _publish_status(self) -> None:
        identity = processes.identity(int(os.readlink("/proc/self")))
        assert identity is not None
        server = self._server
        current = status.Status(
            *(os.getpid(), server.pid, self._takeovers, server.is_serving, identity, self._handovers, self._refusal),
            programs_go_on=self._device is not None,
            stopping=self._is_stopping,
            release=__version__,
        )
        status.write(status.path_of(self._session_file_path), current)

    # --- a handover --------------------------------------------------------------------------------------------------

    def _begin_trial(self) -> None:
        if self._trial is not None or self._is_tried or self._is_handing_over or self._device is None:
            return
        self._command[0] = status.take_offer(status.path_of(self._session_file_path)) or self._python
        environment = {**os.environ, status.UPGRADE: msgspec.json.encode(_Trial(FORMAT, is_trial=True)).decode()}
        try:
            output = tempfile.TemporaryFile()  # noqa: SIM115 - closed when the trial has ended
            trial = subprocess.Popen(
                self._command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        except OSError as error:
            self._refuse(f"{self._command[0]}: {error.strerror}")
        else:
            self._trial = trial, output, time.monotonic() + _TRIAL_S

    def _advance_handover(self) -> None:
        if self._kill_at is not None and time.monotonic() > self._kill_at:
            self._server.send(signal.SIGKILL)
        if self._is_tried:
            self._execute_when_recorded()
        if self._trial is None:
            return
        trial, output, deadline = self._trial
        if trial.poll() is None and time.monotonic() > deadline:
            trial.kill()
        if trial.returncode is None:
            return
        self._trial = None
        with output:
            output.seek(0)
            lines = output.read().decode(errors="replace").splitlines()
        if trial.returncode:
            self._refuse(lines[-1].removeprefix("shoal: ") if lines else f"it ended with status {trial.returncode}")
        else:
            self._is_tried = True

    def _execute_when_recorded(self) -> None:
        """A successor would lose the streams that the server has not recorded (`fs/handover/files.py`)."""
        server = self._server
        if self._is_stopping or self._device is None:
            self._refuse("the mount is ending")
        elif not server.is_serving:
            return
        elif server.streams is None:
            server.ask(succession.RECORD_ALL)
        elif server.streams == succession.UNRECORDED:
            self._refuse("it cannot commit the large files that are being written: see `shoal status`")
        elif server.streams == succession.RECORDED:
            self._execute()
        elif time.monotonic() - server.asked_s > _HUNG_S + (succession.STREAMS_S if server.streams else 0):
            log.warning("process %d hangs, and is replaced with what it has recorded", server.pid)
            self._execute()

    def _refuse(self, why: str) -> None:
        log.error("no handover: %s", why)
        if self._server.streams is not None:
            self._server.ask(succession.RECORD_AS_SET)
        self._is_tried, self._server.streams = False, None
        self._handovers, self._refusal = self._handovers + 1, why
        self._publish_status()

    def _execute(self) -> None:
        """Replace this process by the installed release; return only if that fails.

        Signals wait until the new program heeds them.
        """
        assert self._device is not None, "a server serves"
        file = None if self._previous is None else self._previous.fileno()
        channel, counters = self._server.channel.fileno(), (self._takeovers, self._handovers)
        handed = _Handed(FORMAT, False, self._memory, self._device, file, self._server.pid, channel, *counters)
        environment = {**os.environ, **self._readiness.manager.environment()}
        environment[status.UPGRADE] = msgspec.json.encode(handed).decode()
        log.info("handing %s over to the installed release", self._point)
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        _set_inheritable(handed, inheritable=True)
        try:
            os.execve(self._command[0], self._command, environment)  # noqa: S606 - this program itself
        except OSError as error:
            _set_inheritable(handed, inheritable=False)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            self._refuse(f"{self._command[0]}: {error.strerror}")

    def _go_on(self, handed: _Handed) -> None:
        """Go on with a mount whose supervisor has executed this program."""
        _set_inheritable(handed, inheritable=False)
        self._memory, self._device, self._has_begun = handed.memory, handed.device, True
        self._previous = None
        if handed.session_file is not None:
            self._previous = SessionFile(self._session_file_path, handed.session_file)
        self._server = Server(handed.server, socket.socket(fileno=handed.channel), is_serving=True)
        self._takeovers, self._handovers = handed.takeovers, handed.handovers
        self._is_handing_over, self._kill_at = True, time.monotonic() + _GIVE_WAY_S
        self._server.send(GIVE_WAY)


def _set_oom_score(score: int) -> None:
    """All programs of the machine may depend on a mount of root. The kernel refuses this to other users."""
    try:
        Path("/proc/self/oom_score_adj").write_text(str(score), encoding="ascii")
    except OSError as error:
        if os.geteuid() == 0 and score == _SUPERVISOR_OOM_SCORE:
            log.info(
                "the kernel may kill the mount when memory is short: it lacks CAP_SYS_RESOURCE: %s", error.strerror
            )


def _give_way(*_: object) -> None:
    """End a server at once, after pausing its threads.

    The end of a process kills its other threads, and the kernel may fail a request that it copies.
    """
    loader.shim.pause_threads()
    os._exit(GAVE_WAY)


def _set_inheritable(handed: _Handed, *, inheritable: bool) -> None:
    for fd in (*handed.memory, handed.device, handed.session_file, handed.channel):
        if fd is not None:
            os.set_inheritable(fd, inheritable)
