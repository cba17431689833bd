"""The start and the end of a long-running process: its log, the report that it serves, and signals.

A process that starts another one (``shoal up``, ``shoal mount -d``) gives it the writing end of a pipe, whose number is
in the environment. The child writes once that it serves, or one line that says why it does not. Before that it may
write what it waits for. If it ends without a message, the pipe closes, which is an answer too. systemd is notified of
the same through sd_notify.

SIGTERM and SIGINT cancel the server's task, which finishes its work while it unwinds. A second signal ends the process
at once. SIGHUP reopens the log, for logrotate(8), and reloads the configuration. If the log is a terminal, SIGHUP means
that it was closed, and ends the process.
"""

import faulthandler
import gc
import logging
import os
import resource
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

from shoalfs.process import advice, log_format
from shoalfs.process.log_file import LogFile
from shoalfs.process.service_manager import ServiceManager
from shoalfs.process.settings import Settings

if TYPE_CHECKING:  # trio is loaded when a server starts: `shoal --help` does not need it
    import trio

log = logging.getLogger("shoal.process.daemon")

_YOUNG_OBJECTS: Final = 10_000  # new objects between two collections; a failed request leaves some hundred
_PINGS_PER_WATCHDOG: Final = 4
READY_FD: Final = "SHOAL_READY_FD"
READY: Final = b"ready\n"
WAITING: Final = b"waiting: "


class Readiness:
    """Reports the progress of the start to the parent process, and finally whether it succeeded."""

    def __init__(self, fd: int | None = None, manager: ServiceManager | None = None) -> None:
        self.manager = manager or ServiceManager()
        self.is_ready = False
        self.has_supervisor = False  # the parent passes signals on, and decides about a second one
        self._fd = fd  # None: no process waits, or it has the result already

    @classmethod
    def from_environment(cls) -> Readiness:
        """Take the pipe from the environment, so that child processes do not get it."""
        text, manager = os.environ.pop(READY_FD, ""), ServiceManager.from_environment()
        if not text.isdecimal():
            return cls(None, manager)
        os.set_inheritable(int(text), False)
        return cls(int(text), manager)

    def redirect(self, fd: int, manager: ServiceManager) -> None:
        """Report only to the parent from now on, over ``fd`` and ``manager``. For a forked child."""
        self._close()
        self._fd, self.manager, self.is_ready, self.has_supervisor = fd, manager, False, True

    def waiting(self, what: str) -> None:
        """Report that the start waits for something outside of this process."""
        log.warning("%s", what)
        self.pass_on(what)

    def pass_on(self, what: str) -> None:
        """As :meth:`waiting`, for what a child has logged already."""
        self.manager.notify(STATUS=what)
        self._say(WAITING + _one_line(what))

    def ready(self) -> None:
        """Report that this process serves. Only now it leaves the session of the process that started it: where a
        filesystem is mounted on demand, the kernel lets only systemd's process group mount it (autofs_oz_mode)."""
        if self._fd is not None and os.getpgrp() != os.getpid():
            os.setsid()
        self.is_ready = True
        self.manager.notify(READY=1, STATUS="serving")
        self._say(READY)
        self._close()

    def failed(self, line: str) -> None:
        self.manager.notify(STATUS=line)
        self._say(_one_line(line))
        self._close()

    def _say(self, message: bytes) -> None:
        if self._fd is None:
            return
        try:
            os.write(self._fd, message)
        except BrokenPipeError:
            log.info("the parent process closed the readiness pipe before startup finished")
            self._close()

    def _close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def _one_line(text: str) -> bytes:
    return text.replace("\n", " ").encode(errors="replace") + b"\n"


def set_up_logging(level: str) -> None:
    """Log to stderr, which is a file if the process was started in the background. SIGUSR1 writes the stacks of all
    threads, and of all tasks of the event loop."""
    log_format.begin(level)
    faulthandler.enable()
    signal.signal(signal.SIGUSR1, _write_tasks)
    faulthandler.register(signal.SIGUSR1, all_threads=True, chain=True)


def _write_tasks(_number: int, _frame: object) -> None:
    """Write where each task waits, the innermost call last. Python calls this between two steps of the program, so the
    state that it sees is consistent."""
    import trio

    try:
        root = trio.lowlevel.current_root_task()
    except RuntimeError:  # no event loop runs (any more)
        return
    waiting = [root] if root is not None else []
    while waiting:
        task = waiting.pop()
        print(f"Task {task.name}:", file=sys.stderr)
        for frame, line in task.iter_await_frames():
            code = frame.f_code
            print(f'  File "{code.co_filename}", line {line} in {code.co_qualname}', file=sys.stderr)
        waiting += [child for nursery in task.child_nurseries for child in nursery.child_tasks]
    sys.stderr.flush()


def run(
    serve: Callable[..., Awaitable[Any]],
    readiness: Readiness,
    settings: Settings | None = None,
    *,
    is_metadata_node: bool = False,
    is_chunkserver: bool = False,
) -> None:
    """Run ``serve(task_status=...)`` until it returns or a signal ends it.

    When ``serve`` has started, ``readiness`` reports that. ``settings`` None: the process has no metrics, and nothing
    to reload. ``is_metadata_node``: the loop should not stop for a tenth of a second. Both kinds of server
    work in rounds. Raises what ``serve`` raises, and UserError if the metrics cannot be served.
    """
    import trio

    _take_descriptors()
    _collect_seldom(in_short_pauses=is_metadata_node)
    with ExitStack() as stack:
        if settings is not None:
            stack.enter_context(advice.about(settings.config.cluster.filesystem))
            stack.enter_context(settings.followed_by(lambda new: log_format.choose(new.log.level, new.log.format)))
        trio.run(_supervise, serve, readiness, settings, is_metadata_node or is_chunkserver)


def _take_descriptors() -> None:
    """Allow as many open files and connections as the administrator permits. The usual limit, 1,024 in most shells and
    units, is lower only for programs that use select(2)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError) as error:  # above fs.nr_open, which was lowered after the limit was set
        log.warning("cannot raise the limit of %d open files: %s", soft, error)


def _collect_seldom(*, in_short_pauses: bool = False) -> None:
    """Run the garbage collector less often than a short program does. A server has many objects that live long and have
    no cycles, and the collector scans them again and again. With Python's thresholds it took a third of a mount's time
    while files were created. Objects of imported modules are never scanned.

    All objects of middle age are scanned in one pause. ``in_short_pauses``: they get old sooner, so there are fewer;
    the old ones are scanned no more often."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS, *((1, 150) if in_short_pauses else (20, 20)))


async def _supervise(
    serve: Callable[..., Awaitable[Any]], readiness: Readiness, settings: Settings | None, lingers: bool
) -> None:
    import trio

    if lingers:
        from shoalfs.transport.rpc import reactor

        reactor.current().linger()
    async with trio.open_nursery() as nursery:

        async def served(*, task_status: trio.TaskStatus[Any]) -> None:
            await serve(task_status=task_status)
            nursery.cancel_scope.cancel()

        await nursery.start(_heed_signals, nursery.cancel_scope, readiness, settings)
        if settings is not None and settings.metrics:
            from shoalfs.process import metrics

            await nursery.start(metrics.serve, settings)  # first, so that a port in use leaves nothing behind
        await nursery.start(served)
        readiness.ready()
        # From the event loop, so that the messages stop when it hangs.
        while readiness.manager.watchdog_s:
            readiness.manager.notify(WATCHDOG=1)
            await trio.sleep(readiness.manager.watchdog_s / _PINGS_PER_WATCHDOG)


async def _heed_signals(
    scope: trio.CancelScope, readiness: Readiness, settings: Settings | None, *, task_status: trio.TaskStatus[None]
) -> None:
    import trio

    heeded = [signal.SIGTERM, signal.SIGINT, signal.SIGHUP]
    log_file, is_terminal = LogFile(), sys.stderr.isatty()
    if not is_terminal:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # in force again below the block: it must not cut a shutdown short
    elif signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        heeded.remove(signal.SIGHUP)
    for again in (signal.SIGTERM, signal.SIGINT) if readiness.has_supervisor else ():
        signal.signal(again, lambda *_: None)  # likewise: systemd signals both processes, so this one gets two
    with trio.open_signal_receiver(*heeded) as signals:
        task_status.started()
        async for number in signals:
            if number == signal.SIGHUP and not is_terminal:
                _reload(log_file, readiness, settings)
                continue
            log.info("%s: shutting down", signal.Signals(number).name)
            readiness.manager.notify(STOPPING=1, STATUS="shutting down")
            scope.cancel()
            return


def _reload(log_file: LogFile, readiness: Readiness, settings: Settings | None) -> None:
    # READY ends a reload, and would end the start, too.
    manager = readiness.manager if readiness.is_ready else ServiceManager()
    manager.notify(RELOADING=1, MONOTONIC_USEC=time.monotonic_ns() // 1000)
    _reopen(log_file)
    status = "serving"
    if settings is not None:
        settings.reload()
        if settings.refusal:
            status = f"serving, not reloaded: {settings.refusal}"
    manager.notify(READY=1, STATUS=status)


def _reopen(log_file: LogFile) -> None:
    try:
        log_file.reopen()
    except OSError as error:
        log.error("%s: cannot be reopened, logging continues in the old file: %s", log_file.path, error.strerror)
    else:
        log.info("SIGHUP: the log is %s", log_file.path or "no file and stays as it is")
