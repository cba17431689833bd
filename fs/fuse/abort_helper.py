"""A program that aborts a mount's connection to the kernel when the mount's process is killed.

    python abort_helper.py PID CONNECTION SUPERVISOR

A thread that waits for a page cannot be killed, and keeps /dev/fuse open (`fs/fuse/kernel_cache.py`). The READ that
holds the page would then never fail, and the process and all programs on the mount would hang. If the supervisor
has /dev/fuse, a successor answers that request, so the connection is aborted only if the supervisor ends, too.

It imports nothing of the package, and holds nothing of the mount.
"""

import ctypes
import errno
import os
import select
import signal
import sys

_CONNECTIONS = "/sys/fs/fuse/connections"
_FSOPEN, _FSCONFIG, _FSMOUNT, _FSCONFIG_CMD_CREATE = 430, 431, 432, 6  # glibc has these from 2.36 on only
_PIDFD_OPEN = 434
_PR_SET_PDEATHSIG = 1
_PPID, _FLAGS = 4, 9  # fields of /proc/PID/stat
_PF_EXITING = 4

_libc = ctypes.CDLL(None, use_errno=True)


def command(device: str, supervisor_pid: int = 0) -> list[str]:
    """The helper's command line for the mount with this major:minor. The mount's main thread must start it."""
    return [sys.executable, "-I", "-S", __file__, str(os.getpid()), device.partition(":")[2], str(supervisor_pid)]


def _open_abort_file(connection: str) -> int:
    """Containers lack the control filesystem, so root mounts one that is attached nowhere. Raises OSError."""
    try:
        return os.open(f"{_CONNECTIONS}/{connection}/abort", os.O_WRONLY)
    except OSError:
        context = _libc.syscall(_FSOPEN, b"fusectl", 0)
        is_created = context >= 0 and not _libc.syscall(_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        if not is_created or (root := _libc.syscall(_FSMOUNT, context, 0, 0)) < 0:
            raise
        return os.open(f"{connection}/abort", os.O_WRONLY, dir_fd=root)


def _stat_field(process: int | str, number: int) -> int:
    """Numbered as in proc_pid_stat(5). Raises OSError."""
    with open(f"/proc/{process}/stat", "rb") as stat:
        return int(stat.read().rpartition(b")")[2].split()[number - 3])


def _parent_is_ending() -> bool:
    """Whether its main thread has begun to exit; other threads may live on. /proc may be that of an outer PID
    namespace, so the parent's number comes from there, too."""
    try:
        return bool(_stat_field(_stat_field("self", _PPID), _FLAGS) & _PF_EXITING)
    except OSError:
        return False  # the parent is gone, and the signal is pending


def _outlives(pid: int, supervisor_pid: int) -> bool:
    """Wait until the parent or its supervisor has ended with all threads. Returns whether the parent is still there.
    Raises OSError."""
    ends = select.poll()
    for one in (pid, supervisor_pid):
        if (end := _libc.syscall(_PIDFD_OPEN, one, 0)) >= 0:
            ends.register(end, select.POLLIN)
        elif (code := ctypes.get_errno()) == errno.ESRCH:
            break
        else:
            raise OSError(code, os.strerror(code))
    else:
        ends.poll()
    return os.getppid() == pid


def main(pid: str, connection: str, supervisor: str) -> int:
    """Wait for the end of the mount's server, and abort its connection unless a successor follows. Returns an errno."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a service manager signals all processes
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGRTMIN)  # sent when the parent thread ends, whatever other threads do
    try:
        abort = _open_abort_file(connection)  # at once: later the number may be another mount's
        if os.getppid() == int(pid):
            if not _parent_is_ending():  # no signal comes for a thread that ended before the prctl
                signal.sigwait([signal.SIGRTMIN])
            if not int(supervisor) or _outlives(int(pid), int(supervisor)):
                os.write(abort, b"1")
    except OSError as error:
        return error.errno or 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
