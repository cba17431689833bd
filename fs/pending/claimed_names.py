"""ClaimedNames: creates files locally in shared directories, where no mount has the write lease.

The mount asks the leader for the one name (CLAIM), which takes no log entry and waits for no other mount. The file is
then a pending file like any other (`fs/pending/local_create.py`), and is committed with the next batch. The leader
counts it in the directory's attributes, and recalls it before another client reads or changes the name.

A create or a rename begins with a lookup of the new name. If it is known what that is for, the claim takes its place,
so each costs one request. A program that has renamed "NAME.tmp" to "NAME" will do so again, so the next file with that
ending claims both names at once. If a thread numbers its files, a claim includes the next names
(`fs/pending/name_pattern.py`), whose files then need no request.

The leader counts each claim as a file, except for these predicted ones. So a create that does not use a claim gives it
up before it makes the file in another way.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio
from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NEW_FILES_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN, Asking, Name, Unknown
from shoalfs.fs.meta.shared_directories import Unused
from shoalfs.fs.pending.commits import Commits
from shoalfs.fs.pending.leased_view import LeasedView
from shoalfs.fs.pending.local_create import LocalCreates
from shoalfs.fs.pending.name_pattern import NamePattern
from shoalfs.fs.pending.native_creates import NativeCreates
from shoalfs.fs.pending.new_file import can_be_made
from shoalfs.fs.pending.step_list import StepList
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission

_CLAIMED_MAX: Final = 1_024  # far more than creates that are under way
_PATTERNS_MAX: Final = 1_024
_TO_CREATE: Final = permission.WRITE | permission.EXECUTE


class ClaimedNames:
    """Methods that wait raise ShoalError."""

    def __init__(
        self,
        core: Core,
        steps: StepList,
        view: LeasedView,
        native: NativeCreates,
        commits: Commits,
        creates: LocalCreates,
    ) -> None:
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._steps = steps
        self._view = view
        self._native = native
        self._commits = commits
        self._creates = creates
        self._found: tuple[int, InodeId, InodeId] | None = None  # the last lookup: thread, directory, claimed file
        self._claimed: dict[Name, InodeId] = {}  # the last claims for creates, used or not; not predicted ones
        self._asked: set[Name] = set()  # in the claims that have no reply yet
        self._patterns: dict[tuple[InodeId, int], NamePattern] = {}  # by directory and thread, the oldest first
        self._suffix = b""  # that the last rename took off a name

    async def ahead(self, who: m.Credentials, parent: InodeId, name: bytes, thread: int) -> bool:
        """The thread looks a name up: claim it if it is about to be created, or if a file is probably about to be
        renamed to it. True: it is claimed, so it does not exist."""
        creates, found, self._found = self._native.is_creating(parent, thread), self._found, None
        if not isinstance(own := self.name(parent, name), Unknown):
            self._found = thread, parent, own
            return False
        if not self.is_shared(parent):
            return False
        unchecked = m.Credentials(who.uid, who.gid, who.groups)  # the kernel looks up also what it will not create
        if creates:
            await self._native.make_room(parent)
            await self._commits.prepare()
            ino = self._predicted(parent, name)
            wanted = m.ClaimedName(parent, name, ino or self._commits.number())
            if not ino and (await self._claim(unchecked, wanted, thread) is None or not self._has_room(wanted.ino)):
                return False
            self._native.claimed(parent, name, wanted.ino)
            return True
        if self._unused_claim(parent, name) is not None:
            return True
        if found is None or found[:2] != (thread, parent):
            return False
        return await self._claim(unchecked, m.ClaimedName(parent, name, found[2]), is_rename=True) is not None

    async def create(self, request: m.Create) -> m.Inode | None:
        """None: the leader has to create the file."""
        made = await self._create(request)
        unused = self._unused(request.parent, request.name)
        if unused:
            given_up = m.ClaimedName(request.parent, request.name, unused)
            await self._metadata.read_in_session(
                m.CLAIM, m.Claim(request.who, self._session.session, given_up, unused=unused)
            )
        return made

    async def _create(self, request: m.Create) -> m.Inode | None:
        parent, name, who = request.parent, request.name, request.who
        if not self.is_shared(parent) or len(self._steps.files) >= NEW_FILES_MAX:
            return None
        await self._commits.prepare()
        ino, directory = self._predicted(parent, name), self.rights_of(parent)
        if not ino or directory is None or not permission.permits(who, directory, _TO_CREATE):
            ino = self._commits.number()
            directory = await self._claim(who, m.ClaimedName(parent, name, ino))
        if directory is None or not can_be_made(directory, request.mode, self._session.map) or not self._has_room(ino):
            return None
        self._native.may_exist(parent, name)
        return self._creates.add_asked(directory, replace(request, ino=ino), time.time_ns(), None)

    def _unused(self, directory: InodeId, name: bytes) -> InodeId:
        """The number of the last claim for creating that name, unless a pending file has it; else 0. No file can get
        it afterwards."""
        ino = self._claimed.pop((directory, name), None)
        if ino is None:
            return InodeId(0)
        self._native.may_exist(directory, name)
        self._native.take(directory)
        return InodeId(0) if ino in self._steps.files else ino

    def _has_room(self, ino: InodeId) -> bool:
        return self._commits.is_usable(ino) and len(self._steps.files) < NEW_FILES_MAX

    def _unused_claim(self, directory: InodeId, name: bytes) -> Unused | None:
        """One for a rename has ended if the leader may know its file."""
        claim = self._cache.shared.unused(directory, name) if self._metadata.left_s() else None
        if claim is None or not claim.is_for_rename:
            return claim
        file = self._steps.files.get(claim.ino)
        return claim if file is not None and file.is_claimed else None

    def _predicted(self, directory: InodeId, name: bytes) -> InodeId:
        """The number with which the file may be created without a request; else 0."""
        claim = self._unused_claim(directory, name)
        return claim.ino if claim is not None and not claim.is_for_rename and self._has_room(claim.ino) else InodeId(0)

    async def rename(self, request: m.Rename) -> InodeId | None:
        """Give a claimed file a free name in its directory. Returns the file; None: the leader has to rename it."""
        parent, old, new = request.parent, (request.parent, request.name), (request.parent, request.new_name)
        ino = self.name(*old)
        if isinstance(ino, Unknown) or request.new_parent != parent or request.flags & ~m.RenameFlags.NOREPLACE:
            return None
        if self._unused_claim(*new) != Unused(ino, is_for_rename=True) and (
            not self.is_shared(parent) or not await self._claim(request.who, m.ClaimedName(*new, ino), is_rename=True)
        ):
            return None
        directory = self.rights_of(parent)
        if directory is None or self.name(*old) != ino or not self._steps.rename_file(ino, request.new_name, None):
            return None
        self._cache.shared.use(*new)
        self._cache.own_name(*old, None)
        self._cache.own_name(*new, ino)
        self._suffix = request.name[len(request.new_name) :] if request.name.startswith(request.new_name) else b""
        return self._creates.renamed(ino, directory)

    def is_shared(self, directory: InodeId) -> bool:
        return directory in self._cache.shared and self._session.takes_shared_writes and self._session.takes_steps

    async def _claim(
        self, who: m.Credentials, wanted: m.ClaimedName, thread: int = 0, *, is_rename: bool = False
    ) -> m.Inode | None:
        """The directory, if the name is this mount's in this step. It is not if, since the request was sent, the claim
        was recalled, the leader or the session has changed, or another call here has used the name."""
        parent, name = wanted.parent, wanted.name
        if not self._may_ask(parent, name):
            return None
        request = m.Claim(who, self._session.session, wanted, is_rename)
        if not is_rename:
            unused, following = self._unused(parent, name), self._next_name(parent, name)
            request = replace(request, next_name=following, unused=unused, predicted=self._predict(wanted, thread))
        with self._asking_for(request) as asking:
            reply = (await self._metadata.read_in_session(m.CLAIM, request)).body
        if reply.directory is not None and not is_rename:
            self._claimed[parent, name] = wanted.ino
            if len(self._claimed) > _CLAIMED_MAX:
                del self._claimed[next(iter(self._claimed))]
        self._cache.shared.note(parent, is_shared=reply.is_shared)

        def is_free(one: bytes) -> bool:
            return asking.may_learn_name(parent, one) and not self._view.is_changing((parent, one))

        is_valid = asking.may_learn_write(parent) and is_free(name) and self._metadata.left_s()
        if reply.directory is None or not is_valid:
            return None
        granted = {one: claim for one, claim in _further_claims(request, reply) if is_free(one)}
        self._cache.shared.claimed_in(reply.directory, granted)
        self._native.share(reply.directory)
        for one, claim in granted.items():
            if not claim.is_for_rename:
                self._native.claimed(parent, one, claim.ino)
        return reply.directory

    def _may_ask(self, directory: InodeId, name: bytes) -> bool:
        """The leader takes a name from an earlier claim of the session, which a file might rely on."""
        return (directory, name) not in self._steps.named and (directory, name) not in self._asked

    @contextmanager
    def _asking_for(self, request: m.Claim) -> Iterator[Asking]:
        further = (name for one in request.predicted for name in (one.name, one.next_name))
        names = {(request.claimed.parent, name) for name in (request.claimed.name, request.next_name, *further) if name}
        for name in names:
            if self._cache.shared.unused(*name) is not None:
                self._cache.shared.use(*name)
                self._native.may_exist(*name)
        self._asked |= names
        try:
            with self._cache.asking() as asking:
                yield asking
        finally:
            self._asked -= names

    def _next_name(self, directory: InodeId, name: bytes) -> bytes:
        """To which a new file will probably be renamed; else empty."""
        following = name.removesuffix(self._suffix)
        return following if following != name and self._may_ask(directory, following) else b""

    def _predict(self, wanted: m.ClaimedName, thread: int) -> tuple[m.PredictedName, ...]:
        parent = wanted.parent
        pattern = self._patterns[parent, thread] = self._patterns.pop((parent, thread), NamePattern())
        if len(self._patterns) > _PATTERNS_MAX:
            del self._patterns[next(iter(self._patterns))]
        predicted = []
        for name in pattern.after(wanted.name, trio.current_time()):
            if not self._session.has_inode_numbers or not self._may_ask(parent, name) or self._predicted(parent, name):
                break
            predicted.append(m.PredictedName(name, self._commits.number(), self._next_name(parent, name)))
        return tuple(predicted)

    def name(self, directory: InodeId, name: bytes) -> InodeId | Unknown:
        """The claimed file of that name, while no other client can have changed the name."""
        ino = self._steps.named.get((directory, name)) if directory in self._steps.claimed else None
        return ino if ino is not None and self._steps.files[ino].is_claimed and self._metadata.left_s() else UNKNOWN

    def rights_of(self, directory: InodeId) -> m.Inode | None:
        """A shared directory with its present owner, mode and access control lists, but an earlier size and times."""
        rights = self._cache.shared.rights_of(directory)
        return rights if rights is not None and self._metadata.left_s() else None

    def reported(self) -> list[m.ClaimedName]:
        """For a new leader."""
        requests = (file.request for file in self._steps.files.values() if file.has_claim)
        return [m.ClaimedName(request.parent, request.name, request.ino) for request in requests]


def _further_claims(request: m.Claim, reply: m.Claimed) -> Iterator[tuple[bytes, Unused]]:
    """What was granted, except for the name of a file that is created now."""
    if request.is_rename or reply.has_next_name:
        yield request.next_name or request.claimed.name, Unused(request.claimed.ino, is_for_rename=True)
    for one in request.predicted[: reply.predicted]:
        yield one.name, Unused(one.ino)
        if one.next_name:
            yield one.next_name, Unused(one.ino, is_for_rename=True)
