"""Starts and stops the servers of this machine: as units of systemd, or as plain background processes without it.

Units are for root's clusters in /etc/shoalfs; their servers run as the user ``shoalfs``. Background processes run as
the user who starts them, and nothing starts them again after a crash or a reboot but `shoal cluster start`.

The follower (`cli/filesystems/servers.py`) runs only once this machine has a table of filesystems. When the table first
appears, a path unit starts it, or else one of the servers (`cli/cluster/follower_start.py`).
"""

import fcntl
import os
import pwd
import stat
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Final, Protocol

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.cluster import shipped
from shoalfs.host import filesystems, joined, mount_helper_link, processes, shutdown_order
from shoalfs.host.state_dir import StateDir
from shoalfs.process import filesystem_config, ownership
from shoalfs.process.new_file import new_file, sync_directory
from shoalfs.process.progress import say
from shoalfs.transport.carriers.pem_files import everybody_reads

KINDS: Final = ("mds", "chunkserver")  # in the order in which they start
FOLLOWER: Final = "filesystems"
FOLLOWER_OPTION: Final = "--follower-state"
USER: Final = "shoalfs"

_UNITS: Final = Path("/etc/systemd/system")
_MOUNT_UNIT: Final = "shoal-mount@.service"
_BEFORE: Final = ".bak"  # systemd ignores such files
_READY_S: Final = 3_600.0  # a metadata node that joins copies all metadata first
_STOP_S: Final = 120.0


class Services(Protocol):
    """Starts and stops the servers of this machine.

    All methods can be repeated, and raise ShoalError, UserError and OSError.
    """

    def check(self, directories: Iterable[str]) -> None:
        """Whether servers could run with these directories, which may not exist yet. Changes nothing."""

    def install(self, kinds: Sequence[str], directories: Iterable[str]) -> None:
        """Make the servers known, if there are any, and give them the directories with all that is in them."""

    def is_installed(self, kinds: Sequence[str]) -> bool: ...

    def update(self, kinds: Sequence[str]) -> None:
        """Make what is installed start this installation of shoalfs, as its release would. Running servers go on."""

    def running(self, kinds: Sequence[str]) -> list[str]:
        """Those of these kinds whose servers run."""

    def as_servers(self) -> AbstractContextManager[None]:
        """Within the block this process has the servers' rights, and no more."""

    def start(self, kinds: Sequence[str]) -> None:
        """Start the servers of these kinds, and return when they serve."""

    def stop(self, kinds: Sequence[str]) -> None: ...

    def uninstall(self, kinds: Sequence[str]) -> None:
        """Stop them, and undo :meth:`install`. The directories stay."""

    def log_of(self, kind: str) -> str:
        """The log file, or the command that shows the log."""


def services_of(config: str, state: StateDir) -> Services:
    if os.path.dirname(config) == joined.SYSTEM_DIRECTORY and shutdown_order.has_systemd():
        return Systemd(config)
    return Background(config, state)


class Background:
    def __init__(self, config: str, state: StateDir) -> None:
        self._config = config
        self._state = state
        self._filesystem = filesystem_config.split(config)[1]

    def check(self, directories: Iterable[str]) -> None:
        pass

    def install(self, kinds: Sequence[str], directories: Iterable[str]) -> None:
        if kinds and not self._filesystem:
            say("these servers do not run under systemd: after each reboot, run `shoal cluster start`")

    def is_installed(self, kinds: Sequence[str]) -> bool:
        return True

    def update(self, kinds: Sequence[str]) -> None:
        pass

    def running(self, kinds: Sequence[str]) -> list[str]:
        names = {record.name for record in self._state.records() if processes.is_running(record.process)}
        return [kind for kind in kinds if self._name(kind) in names]

    def as_servers(self) -> AbstractContextManager[None]:
        return nullcontext()

    def start(self, kinds: Sequence[str]) -> None:
        self._state.create()
        for kind in kinds:
            if kind == FOLLOWER and not filesystems.has_several(self._config):
                continue
            with open(self.log_of(kind), "ab") as turn:  # the follower and an operator may start it at one time
                fcntl.flock(turn, fcntl.LOCK_EX)
                if not self.running([kind]):
                    starting = self._state.start(self._name(kind), kind, self._arguments(kind))
                    starting.wait_ready(_READY_S)
                    say(f"started {self._name(kind)}  pid {starting.process.pid}  log {self.log_of(kind)}")

    def _name(self, kind: str) -> str:
        return "follower" if kind == FOLLOWER else f"{kind}-{self._filesystem}" if self._filesystem else kind

    def _arguments(self, kind: str) -> list[str]:
        if kind == FOLLOWER:
            return ["filesystem", "follow", "--config", self._config, "--state", self._state.path]
        return [
            kind,
            "run",
            *(() if self._filesystem else (FOLLOWER_OPTION, self._state.path)),
            "--config",
            self._config,
        ]

    def stop(self, kinds: Sequence[str]) -> None:
        if kinds:
            self._state.create()  # it refuses records that another user could have written
        for record in reversed(self._state.records()):
            if record.name in map(self._name, kinds):
                if processes.stop(record.process, _STOP_S):
                    say(f"stopped {record.name}")
                self._state.remove_record(record.name)

    def uninstall(self, kinds: Sequence[str]) -> None:
        self.stop(kinds)

    def log_of(self, kind: str) -> str:
        return self._state.log(self._name(kind))


class Systemd:
    def __init__(self, config: str) -> None:
        self._config = config
        self._filesystem = filesystem_config.split(config)[1]

    def check(self, directories: Iterable[str]) -> None:
        if problem := _why_private():
            raise UserError(problem)
        own = [Path(directory).resolve() for directory in directories]
        for directory in own:
            for above in directory.parents:
                if not above.exists() or any(map(above.is_relative_to, own)):
                    continue
                if not above.stat().st_mode & stat.S_IXOTH and above.stat().st_uid != _uid():
                    raise UserError(f"{directory}: the user {USER} cannot reach it: chmod o+x {above}")

    def install(self, kinds: Sequence[str], directories: Iterable[str]) -> None:
        if kinds and _uid() is None:
            _run("useradd", "--system", "--home-dir", StateDir().path, "--shell", "/usr/sbin/nologin", USER)
        for directory in directories:
            ownership.give(directory, pwd.getpwnam(USER))
        texts = {self._unit(kind): self._text(kind) for kind in kinds}
        if FOLLOWER in kinds:
            texts[self._units(FOLLOWER)[0]] = shipped.text(f"shoal-{FOLLOWER}.path", config=self._config)
        units = list(texts)
        if not self._filesystem and not (_UNITS / _MOUNT_UNIT).exists():  # it may be that of another cluster
            texts[_MOUNT_UNIT] = shipped.text(_MOUNT_UNIT, config=self._config)
        for unit, text in texts.items():
            _write(unit, text)
        _run("systemctl", "daemon-reload")
        if kinds:
            _run("systemctl", "enable", *units)
            for wants in {link.parent for unit in units for link in _UNITS.glob(f"*.wants/{unit}")}:
                sync_directory(wants)  # or nothing would start them after a power cut

    def is_installed(self, kinds: Sequence[str]) -> bool:
        return all(
            (_UNITS / unit).exists() for unit in (*map(self._unit, kinds), *([] if self._filesystem else [_MOUNT_UNIT]))
        )

    def update(self, kinds: Sequence[str]) -> None:
        texts = {self._unit(kind): self._text(kind) for kind in kinds}
        texts[_MOUNT_UNIT] = shipped.text(_MOUNT_UNIT, config=self._config)
        old = {unit: written for unit, text in texts.items() if (written := self._written(unit)) not in ("", text)}
        if not old:
            return
        if kinds and (problem := _why_private()):
            say(f"{', '.join(old)} will not start this installation: {problem}")
            return
        for unit, written in old.items():
            _write(unit + _BEFORE, written)  # an operator may have edited it
            _write(unit, texts[unit])
            say(f"updated {_UNITS / unit} for its next start; it was as {unit}{_BEFORE}")
        _run("systemctl", "daemon-reload")
        if other := mount_helper_link.other_installation():
            say(f"lines in /etc/fstab still use {other}: run `{mount_helper_link.command()}`")

    def running(self, kinds: Sequence[str]) -> list[str]:
        asked = ("systemctl", "show", "--value", "--property=MainPID")
        return [kind for kind in kinds if _run(*asked, self._unit(kind)).strip() != "0"]

    def as_servers(self) -> AbstractContextManager[None]:
        return nullcontext() if _uid() is None else ownership.acting_as(pwd.getpwnam(USER))

    def start(self, kinds: Sequence[str]) -> None:
        for kind in kinds:
            for unit in self._units(kind):
                _run("systemctl", "start", unit, remedy=f"read {self.log_of(kind)}")
            self._report("started", kind)

    def stop(self, kinds: Sequence[str]) -> None:
        for kind in reversed(kinds):
            if (self._filesystem or kind == FOLLOWER) and not (_UNITS / self._unit(kind)).exists():
                continue  # these are installed only where they are needed
            for unit in self._units(kind):
                _run("systemctl", "stop", unit)
            self._report("stopped", kind)

    def _report(self, done: str, kind: str) -> None:
        if kind != FOLLOWER or filesystems.has_several(self._config):
            say(f"{done} {self._unit(kind)}")

    def uninstall(self, kinds: Sequence[str]) -> None:
        installed = [kind for kind in kinds if (_UNITS / self._unit(kind)).exists()]
        self.stop(installed)
        for unit in [unit for kind in installed for unit in self._units(kind)]:
            _run("systemctl", "disable", unit)
            _remove(unit)
        if self._written(_MOUNT_UNIT):
            for instance in sorted({link.name for link in _UNITS.glob("*.wants/shoal-mount@*.service")}):
                _run("systemctl", "disable", "--now", instance)
                say(f"disabled {instance}")
            _remove(_MOUNT_UNIT)
        _run("systemctl", "daemon-reload")

    def log_of(self, kind: str) -> str:
        return f"`journalctl -u {self._unit(kind)}`"

    def _units(self, kind: str) -> list[str]:
        unit = self._unit(kind)
        return [f"{unit.removesuffix('.service')}.path", unit] if kind == FOLLOWER else [unit]

    def _unit(self, kind: str) -> str:
        """The first cluster that a machine serves has the plain names; the units of others end in their names."""
        plain, named = f"shoal-{kind}.service", shutdown_order.server_unit(kind, self._config)
        if self._filesystem or (_UNITS / named).exists():
            return named
        text = (_UNITS / plain).read_text() if (_UNITS / plain).exists() else ""
        return named if any(f"={other}\n" in text for other in joined.configs() if other != self._config) else plain

    def _text(self, kind: str) -> str:
        text = shipped.text(f"shoal-{kind}.service", config=self._config)
        return text.replace("shoal-mds.service", self._unit("mds"))

    def _written(self, unit: str) -> str:
        """The unit's text; empty if it is missing or another cluster's, or an operator has masked or linked it."""
        text = (_UNITS / unit).read_text() if (_UNITS / unit).is_file(follow_symlinks=False) else ""
        return text if f"={self._config}\n" in text else ""


def _why_private() -> str:
    """Why the servers' user cannot run this installation; empty if it can."""
    private = next((program for program in (sys.executable, __file__) if not everybody_reads(program)), "")
    return private and f"{private}: the user {USER} cannot run it: install shoalfs in /opt/shoalfs"


def _write(unit: str, text: str) -> None:
    with new_file(_UNITS, f".{unit}") as new:
        new.file.write(text.encode())
        os.fchmod(new.file.fileno(), 0o644)
        new.finish(_UNITS / unit)


def _remove(unit: str) -> None:
    (_UNITS / unit).unlink()
    (_UNITS / (unit + _BEFORE)).unlink(missing_ok=True)


def _uid() -> int | None:
    try:
        return pwd.getpwnam(USER).pw_uid
    except KeyError:
        return None


def _run(*command: str, remedy: str = "correct that, and repeat the command") -> str:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        stderr = done.stderr.strip().partition("\n")[0] or f"exit status {done.returncode}"
        raise ShoalError(f"{' '.join(command)}: {stderr}: {remedy}")
    return done.stdout
