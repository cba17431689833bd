"""ClaimedNames: creates files locally in shared directories, where no mount has the write lease.

The mount asks the leader for the one name (CLAIM), which takes no log entry and waits for no other mount. The file is
then a pending file like any other (`fs/pending/local_create.py`), and is committed with the next batch. The leader
counts it in the directory's attributes, and recalls it before another client reads or changes the name.

A create or a rename begins with a lookup of the new name. If it is known what that is for, the claim takes its place,
so each costs one request. A program that has renamed "NAME.tmp" to "NAME" will do so again, so the next file with that
ending claims both names at once.

The leader counts each claim as a file. So a create that does not use a claim gives it up before it makes the file in
another way.
"""

import time
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NEW_FILES_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN, Unknown
from shoalfs.fs.pending.commits import Commits
from shoalfs.fs.pending.leased_view import LeasedView
from shoalfs.fs.pending.local_create import LocalCreates
from shoalfs.fs.pending.native_creates import NativeCreates
from shoalfs.fs.pending.new_file import can_be_made
from shoalfs.fs.pending.step_list import StepList
from shoalfs.mds import messages as m

_CLAIMED_MAX: Final = 1_024  # far more than creates that are under way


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
        self._next_name: m.ClaimedName | None = None  # a further name of a claimed file, from the last claim
        self._claimed: dict[tuple[InodeId, bytes], InodeId] = {}  # the last claims for creates, used or not
        self._suffix = b""  # that the last rename took off a name

    async def ahead(self, who: m.Credentials, parent: InodeId, name: bytes, thread: int) -> bool:
        """The thread looks a name up: claim it if it is about to be created, or if a file is probably about to be
        renamed to it. True: it was claimed, so it does not exist."""
        creates, found, self._found = self._native.is_creating(parent, thread), self._found, None
        if not isinstance(own := self.name(parent, name), Unknown):
            self._found = thread, parent, own
            return False
        if not self._is_shared(parent):
            return False
        unchecked = m.Credentials(who.uid, who.gid, who.groups)  # the kernel looks up also what it will not create
        if creates:
            await self._native.make_room(parent)
            await self._commits.prepare()
            wanted = m.ClaimedName(parent, name, self._commits.number())
            is_claimed = await self._claim(unchecked, wanted, is_rename=False) is not None and self._has_room(wanted)
            if is_claimed:
                self._native.claimed(wanted)
            return is_claimed
        if found is None or found[:2] != (thread, parent):
            return False
        wanted = m.ClaimedName(parent, name, found[2])
        if self._is_next_name(wanted):
            return True
        if await self._claim(unchecked, wanted, is_rename=True) is None:
            return False
        self._next_name = wanted
        return True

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
        if not self._is_shared(request.parent) or len(self._steps.files) >= NEW_FILES_MAX:
            return None
        await self._commits.prepare()
        request = replace(request, ino=self._commits.number())
        wanted = m.ClaimedName(request.parent, request.name, request.ino)
        directory = await self._claim(request.who, wanted, is_rename=False)
        if directory is None or not can_be_made(directory, request.mode, self._session.map):
            return None
        return self._creates.add(directory, request, time.time_ns(), has_claim=True) if self._has_room(wanted) else None

    def _unused(self, directory: InodeId, name: bytes) -> InodeId:
        """The number of the last claim for creating that name, unless a pending file has it; else 0. No file can get
        it afterwards."""
        ino = self._claimed.pop((directory, name), None)
        if ino is None:
            return InodeId(0)
        self._native.may_exist(directory, name)
        self._native.take(directory)
        return InodeId(0) if ino in self._steps.files else ino

    def _has_room(self, claimed: m.ClaimedName) -> bool:
        return self._commits.is_usable(claimed.ino) and len(self._steps.files) < NEW_FILES_MAX

    async def rename(self, request: m.Rename) -> InodeId | None:
        """Give a claimed file a free name in its directory. Returns the file; None: the leader has to rename it."""
        parent, old = request.parent, (request.parent, request.name)
        ino = self.name(*old)
        if isinstance(ino, Unknown) or request.new_parent != parent or request.flags & ~m.RenameFlags.NOREPLACE:
            return None
        wanted = m.ClaimedName(parent, request.new_name, ino)
        is_claimed, self._next_name = self._is_next_name(wanted), None
        if not is_claimed and (
            not self._is_shared(parent) or not await self._claim(request.who, wanted, is_rename=True)
        ):
            return None
        if self.name(*old) != ino or not self._steps.rename_file(ino, request.new_name, time.time_ns()):
            return None
        self._cache.own_name(*old, None)
        self._cache.own_name(parent, request.new_name, ino)
        self._suffix = request.name[len(request.new_name) :] if request.name.startswith(request.new_name) else b""
        return ino

    def _is_next_name(self, wanted: m.ClaimedName) -> bool:
        """Whether the file has that further name. Its claim ends with a recall, and with the commit of the file."""
        if wanted != self._next_name or (wanted.parent, wanted.name) in self._steps.named:
            return False
        file = self._steps.files.get(wanted.ino)
        return file is not None and file.is_claimed and self.rights_of(wanted.parent) is not None

    def changing(self) -> None:
        """A mutation of this mount may take a name that was claimed ahead."""
        self._next_name = None

    def _is_shared(self, directory: InodeId) -> bool:
        return directory in self._cache.shared and self._session.takes_shared_writes and self._session.takes_steps

    async def _claim(self, who: m.Credentials, wanted: m.ClaimedName, *, is_rename: bool) -> m.Inode | None:
        """The directory, if the name is this mount's in this step. It is not if, since the request was sent, the claim
        was recalled, the leader or the session has changed, or another call here has used the name."""
        name = (wanted.parent, wanted.name)
        if name in self._steps.named:
            return None
        self._next_name = None
        is_temporary = self._suffix and not is_rename and wanted.name.endswith(self._suffix)
        following = wanted.parent, wanted.name.removesuffix(self._suffix) if is_temporary else b""
        unused = InodeId(0) if is_rename else self._unused(*name)
        with self._cache.asking() as asking:
            request = m.Claim(who, self._session.session, wanted, is_rename, following[1], unused)
            reply = (await self._metadata.read_in_session(m.CLAIM, request)).body
        if reply.directory is not None and not is_rename:
            self._claimed[name] = wanted.ino
            if len(self._claimed) > _CLAIMED_MAX:
                del self._claimed[next(iter(self._claimed))]
        self._next_name = None
        self._cache.shared.note(wanted.parent, is_shared=reply.is_shared)
        is_valid = asking.may_learn_write(wanted.parent) and asking.may_learn_name(*name) and self._metadata.left_s()
        if reply.directory is None or not is_valid or self._view.is_changing(name):
            return None
        if reply.has_next_name and asking.may_learn_name(*following) and not self._view.is_changing(following):
            self._next_name = m.ClaimedName(*following, wanted.ino)
        self._cache.shared.claimed_in(reply.directory)
        self._native.share(reply.directory)
        return reply.directory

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
