"""Meeting: how the commands of one run, its members, find and wait for each other through a directory.

They need no port, no clock in common and no lock: only mkdir, rmdir and rename that are atomic, and listings that show
what other machines have done, which NFS gives, too. A file is read only after a listing has shown it, so no cache
remembers it as missing, and is never changed.

    chair/           the member that makes it first collects what all say, and publishes that
    present/MEMBER   each one that still uses the directory; the last to leave removes everything
    said/N/MEMBER    what a member says in round N
    news/N           all that was said in round N, by member
    news/failed      why a member has stopped; empty if it could not write that
    data/            the files of the workloads

A round takes a number of file operations that is proportional to the number of members.
"""

import errno
import os
import re
import secrets
import shutil
import socket
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import msgspec

from shoalfs.base.errors import ShoalError, UserError

_FAILED: Final = "failed"
_CANNOT_WRITE: Final = "another machine cannot write here: see its message"
_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 0.1  # members begin a workload within about this time
_MESSAGE_BYTES_MAX: Final = 64 << 20
_CHAIR_FIRST: Final = 1.5  # the others wait so much longer than the chair, which knows better who is missing
_NAMED_MAX: Final = 5


class OtherFailed(ShoalError):
    """Another member has stopped."""


def host_of(member: str) -> str:
    return member.rpartition("+")[0]


class Meeting:
    """Lets the members of one run find and wait for each other.

    ``members``: sorted, and so grouped by host; known after the first round, like ``chair``. ``wait_s``: for the
    others.
    """

    def __init__(self, path: str, count: int, wait_s: float) -> None:
        self._path = path
        self._count = count
        self.wait_s = wait_s
        self._round = 0
        self.me = re.sub(r"[^\w.-]", "_", socket.gethostname()).lstrip(".") + "+" + secrets.token_hex(6)
        self.members: list[str] = []
        self.chair = ""
        self.is_chair = False
        self.data = f"{path}/data"

    def enter(self) -> None:
        """Join the meeting, and become its chair if there is none.

        Raises OSError, and UserError if the directory is not the user's.
        """
        with suppress(FileExistsError):
            os.mkdir(self._path, 0o700)
        foreign = UserError(f"bench: {self._path}: this is no directory of yours: choose another --name")
        if not stat.S_ISDIR((found := os.lstat(self._path)).st_mode):
            raise foreign
        for name in ("present", "said", "news", "data"):
            with suppress(FileExistsError):
                os.mkdir(f"{self._path}/{name}")
        with open(marker := f"{self._path}/present/{self.me}", "x") as file:
            owner = os.fstat(file.fileno()).st_uid  # as the filesystem maps this user
        if owner != found.st_uid:
            os.unlink(marker)
            raise foreign
        with suppress(FileExistsError):
            os.mkdir(f"{self._path}/chair")
            self.is_chair = True

    def share[T](self, value: T, kind: type[T], on_tick: Callable[[], None] = lambda: None) -> dict[str, T]:
        """Return when all members have called it, with the value of each. Raises ShoalError, UserError, OSError."""
        said, news = f"said/{self._round}", f"news/{self._round}"
        if not self._round and self._list("news"):
            raise self._taken()
        with suppress(FileExistsError):
            os.mkdir(f"{self._path}/{said}")
        self._write(f"{said}/{self.me}", value)
        if self.is_chair:
            self._write(news, {member: self._read(f"{said}/{member}", msgspec.Raw) for member in self._all(on_tick)})
        elif not self._wait(lambda names: str(self._round) in names, _CHAIR_FIRST * self.wait_s, on_tick):
            self._dismiss({*self.members}.difference(self._list(said)) | {self.chair} - {""})
            raise ShoalError(f"the machine that leads the run has not answered: {self._if_left()}")
        values = self._read(news, dict[str, kind])  # type: ignore[valid-type]
        if self.me not in values:
            raise self._taken()
        self._round, self.members, self.chair = self._round + 1, sorted(values), next(iter(values))
        return dict(sorted(values.items()))

    def _all(self, on_tick: Callable[[], None]) -> list[str]:
        """The members, the chair first, once each has said its part. If too many have come, some are turned away."""
        said = f"said/{self._round}"
        if self._wait(lambda _: len(self._list(said)) >= self._count, self.wait_s, on_tick):
            return [self.me, *(member for member in self._list(said) if member != self.me)][: self._count]
        came = self._list(said)
        if not self._round:
            advice = "start it on each with the same DIR and --name, or set --machines or --wait"
            raise ShoalError(f"only {len(came)} of {self._count} machines came within {self.wait_s:g} s: {advice}")
        missing = sorted(set(self.members).difference(came))
        self._dismiss(missing)
        hosts = ", ".join(map(host_of, missing[:_NAMED_MAX])) + ", ..." * (len(missing) > _NAMED_MAX)
        raise ShoalError(f"no answer from {hosts} within {self.wait_s:g} s: look there, or raise --wait")

    def _wait(self, is_done: Callable[[list[str]], bool], wait_s: float, on_tick: Callable[[], None]) -> bool:
        """Poll until ``is_done`` accepts the names in news/. Returns False if the time is over."""
        began_s = time.monotonic()
        while not is_done(names := self._list("news")):
            if _FAILED in names:
                is_empty = not os.path.getsize(f"{self._path}/news/{_FAILED}")
                raise OtherFailed(_CANNOT_WRITE if is_empty else self._read(f"news/{_FAILED}", str))
            if (waited_s := time.monotonic() - began_s) > wait_s:
                return False
            on_tick()
            time.sleep(min(_POLL_S_MAX, _POLL_S_MIN + waited_s / 4))
        return True

    def _dismiss(self, members: Iterable[str]) -> None:
        """Remove members that are taken for dead, so that they do not keep the directory."""
        for member in members:
            with suppress(FileNotFoundError):
                os.unlink(f"{self._path}/present/{member}")

    def _taken(self) -> UserError:
        return UserError(f"bench: another run has this name: choose another --name, or {self._if_left()}")

    def _if_left(self) -> str:
        return f"if {self._path} is left from a run that was killed, remove it"

    def _list(self, directory: str) -> list[str]:
        return sorted(name for name in os.listdir(f"{self._path}/{directory}") if not name.startswith("."))

    def _write(self, name: str, value: object) -> None:
        draft = f"{self._path}/{os.path.dirname(name)}/.{self.me}"
        with open(draft, "wb") as file:
            file.write(msgspec.json.encode(value))
        os.rename(draft, f"{self._path}/{name}")

    def _read[T](self, name: str, kind: type[T]) -> T:
        with open(path := f"{self._path}/{name}", "rb") as file:
            try:
                return msgspec.json.decode(file.read(_MESSAGE_BYTES_MAX), type=kind)
            except msgspec.DecodeError as error:
                raise ShoalError(f"{path}: {error}: run the same release of shoalfs on all machines") from error

    def report_failure(self, error: BaseException) -> None:
        """Stop the others, unless this one was never among them. If that fails too, they stop after their --wait."""
        if not isinstance(error, OtherFailed | UserError) and (self.members or self.is_chair):
            why = "interrupted" if isinstance(error, KeyboardInterrupt) else str(error)
            try:
                self._write(f"news/{_FAILED}", f"{host_of(self.me)}: {why}".encode(errors="replace").decode())
            except OSError:
                with suppress(OSError):  # a rename works in a full filesystem
                    os.rename(f"{self._path}/present/{self.me}", f"{self._path}/news/{_FAILED}")

    def leave(self) -> None:
        """Leave the meeting; the last member removes its directory. Raises OSError."""
        self._dismiss([self.me])
        if not self.members:
            with suppress(FileNotFoundError):
                os.unlink(f"{self._path}/said/0/{self.me}")
        try:
            os.rmdir(f"{self._path}/present")
        except OSError as error:
            if error.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOENT, errno.ESTALE):
                return  # another member is the last
            raise
        shutil.rmtree(self._path)


@contextmanager
def open_meeting(path: str, count: int, wait_s: float) -> Iterator[Meeting]:
    meeting = Meeting(path, count, wait_s)
    meeting.enter()
    try:
        yield meeting
    except BaseException as error:
        meeting.report_failure(error)
        raise
    finally:
        meeting.leave()
