"""The second half of a pass: gives the staged files their names, and takes the old names away.

The renames go to the leader as steps, in commands of which it may apply only a prefix. Between two commands, readers of
the changed directories wait (`mds/leases/holds.py`). If the copier dies, or the switch is very long, the order keeps
the promises:

1. Directories lose the rights that they will not have.
2. A directory that moves goes into the stage of its new parent. It comes out when all in it is done, by this same
   order, as a new directory does.
3. Files get their names in the order in which they were written, and then symlinks.
4. A directory that moves to a hidden name does so only now: that is how programs retire a checkpoint.
5. Old names go, the newest first. A directory goes into the stage at once, and is emptied there at the end.
6. Directories get their new rights.

Files that were overwritten may be one checkpoint, and a removed file beside or above them its old marker. If there are
several of these *stale* names, their old files are *withdrawn* first, the newest first. So a file may be
missing for a while, but none is old beside a new one.

Each action first looks where its file is, so a switch that was interrupted is simply repeated.
"""

import enum
import errno
import os
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import batched, chain, count, groupby, islice
from typing import Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import from_wire
from shoalfs.base.ids import InodeId
from shoalfs.client import removal
from shoalfs.client.client import rooted
from shoalfs.client.errors import do_each
from shoalfs.client.paths import ancestors
from shoalfs.client.temporary_names import temporary_name
from shoalfs.mds import messages as m
from shoalfs.mds.messages import acl
from shoalfs.mirrors.site import Name
from shoalfs.mirrors.staging import AT_A_TIME, FileFailed, NumberedTree, Staging
from shoalfs.transfer.entries import Entry
from shoalfs.transfer.report import Report

_AT_ONCE: Final = m.STEPS_TOGETHER_MAX // 2  # actions, each of at most two steps
HELD_MAX: Final = 32_768  # actions for which readers wait; an overwritten file takes two
_LATEST_NS: Final = 1 << 64


class _Turn(enum.IntEnum):
    """The order within the top, and within each new or moved directory."""

    HIDE = enum.auto()
    DIRECTORY = enum.auto()
    FILE = enum.auto()
    SYMLINK = enum.auto()
    RETIRED = enum.auto()
    REMOVAL = enum.auto()
    STAGE = enum.auto()
    RIGHTS = enum.auto()
    SHOW = enum.auto()


class _Action(msgspec.Struct, array_like=True):
    """Move what is at the first of ``sources`` to ``name``; with an ``ino``, only that inode. What is at ``name``
    goes, also without any sources: a directory to ``aside``, or without that away. With ``rights``, the directory at
    that path gets its attributes instead. With ``withdraws``, nothing comes to ``name``."""

    name: Name
    aside: Name | None = None
    sources: tuple[Name, ...] = ()
    ino: int = 0
    rights: bytes | None = None
    withdraws: bool = False


_encode: Final = msgspec.msgpack.encode
_decode: Final = msgspec.msgpack.Decoder(_Action).decode


class Switch:
    """For a plan whose files are all staged. Methods raise OSError and ShoalError."""

    def __init__(self, staging: Staging, report: Report) -> None:
        self._staging = staging
        self._report = report
        self._site, self._plan, self._directories = staging.site, staging.plan, staging.plan.directories
        self._who = staging.site.client.user
        self._live = NumberedTree(self._site.client, {path: one.ino for path, one in self._directories.items()})
        self._serials = count()
        self._widened = set[bytes]()  # directories that have yet to get rights, or another owner
        self._scopes = {b"": b"switch "}

    async def run(self) -> None:
        olds = [path for path, one in self._directories.items() if one.old is not None]
        await do_each(self._narrow, olds, AT_A_TIME)
        await self._schedule_directories()
        self._schedule_files()
        self._schedule_withdrawals()
        hold = partial(self._site.mirrors.hold, self._site.client.shared.session.session)
        actions = self._actions()
        for first in actions:
            for page in _pages(chain((first,), islice(actions, HELD_MAX - 1))):
                await hold({one.name[0] for one in page})
                rights = [one.rights for one in page if one.rights is not None]
                await (self._finish(rights) if rights else self._rename(page))
            await hold(())
        stages = [(self._directories[path].ino, self._staging.name) for path in filter(self._plan.has_names, olds)]
        await do_each(
            self._empty, [name for name, left in zip(stages, await self._site.look_up(stages), strict=True) if left]
        )
        entered = {os.path.dirname(path) for path in olds if self._directories[path].is_moved}
        await self._finish([*{*olds, *entered}])

    # --- the order ---------------------------------------------------------------------------------------------------

    def _scope(self, path: bytes) -> bytes:
        """The beginning of the keys of all actions in a directory."""
        for one in () if path in self._scopes else reversed((path, *ancestors(path))):
            if one not in self._scopes:
                self._scopes[one] = self._scopes[os.path.dirname(one)] + self._own_scope(one)
        return self._scopes[path]

    def _own_scope(self, path: bytes) -> bytes:
        one = self._directories.get(path)
        if one is None or not (one.is_moved or self._is_staged_new(path)):
            return b""
        is_retired = one.old is not None and _is_hidden(path) and not _is_hidden(one.old)
        return self._key(_Turn.RETIRED if is_retired else _Turn.DIRECTORY, one.entry.mtime_ns if one.entry else 0)

    def _is_staged_new(self, path: bytes) -> bool:
        return self._directories[path].old is None and self._directories[os.path.dirname(path)].old is not None

    def _key(self, turn: _Turn, time_ns: int) -> bytes:
        return bytes([turn]) + time_ns.to_bytes(9, signed=True) + next(self._serials).to_bytes(6)

    def _add(self, directory: bytes, turn: _Turn, action: _Action, time_ns: int = 0) -> None:
        self._plan.ledger.note(self._scope(directory) + self._key(turn, time_ns), _encode(action))

    def _at(self, path: bytes, *, shows: bool) -> _Action:
        """The action that frees a name of the new tree, and with ``shows`` gives it to what is staged for it."""
        parent, name = self._directories[os.path.dirname(path)], os.path.basename(path)
        return _Action((parent.ino, name), (parent.stage, temporary_name(name)), ((parent.stage, name),) * shows)

    async def _schedule_directories(self) -> None:
        plan, moved = self._plan, {path: one.old for path, one in self._directories.items() if one.is_moved and one.old}
        parents = await do_each(self._staging.old_ino, map(os.path.dirname, moved.values()), AT_A_TIME)
        for (path, old), old_parent in zip(moved.items(), parents, strict=True):
            parent, sources = self._directories[os.path.dirname(path)], [(old_parent, os.path.basename(old))]
            if (left := plan.new_path(os.path.dirname(old))) is not None:
                sources.append((self._directories[left].stage, temporary_name(os.path.basename(old))))
            hiding = _Action((parent.stage, os.path.basename(path)), None, tuple(sources), self._directories[path].ino)
            self._add(path, _Turn.HIDE, hiding)
            self._report.counts["updated"] += 1
        for path, one in self._directories.items():
            if (one.is_moved or one.old is None) and self._directories[os.path.dirname(path)].old is not None:
                self._add(path, _Turn.SHOW, self._at(path, shows=True))
            if one.old is not None and one.stage and not one.loses_directories:
                self._add(path, _Turn.STAGE, _Action((one.ino, self._staging.name)))
            if path in self._widened and not moved.keys().isdisjoint((path, *ancestors(path))):
                self._add(path, _Turn.RIGHTS, _Action((one.ino, b""), rights=path))

    def _schedule_files(self) -> None:
        plan, ledger = self._plan, self._plan.ledger
        for page in chain(ledger.postponed("file"), ledger.postponed("link")):
            for entry in page:
                if self._directories[entry.parent].old is not None:
                    turn = _Turn.SYMLINK if entry.is_symlink else _Turn.FILE
                    self._add(entry.parent, turn, self._at(entry.path, shows=True), entry.changed_ns)
        for entry, path in self._old_names():
            if not ledger.is_marked("new", path):
                self._add(
                    os.path.dirname(path), _Turn.REMOVAL, self._at(path, shows=False), _LATEST_NS - entry.mtime_ns
                )
                self._report.counts["deleted"] += not (entry.is_dir and plan.new_path(entry.path))

    def _schedule_withdrawals(self) -> None:
        ledger, above = self._plan.ledger, set[bytes]()
        for is_replaced in (True, False):
            for entry, path in self._old_names():
                if entry.is_symlink or ledger.is_marked("new", path) != is_replaced:
                    continue
                if is_replaced and not self._plan.keeps_bytes(entry.path):
                    above.update((b"", *ancestors(path)))
                elif is_replaced or entry.is_dir or os.path.dirname(path) not in above:
                    continue
                action = replace(self._at(path, shows=is_replaced), withdraws=True)
                ledger.mark("changed", [b"%d/%b" % action.name])
                ledger.note(b"withdraw " + self._key(_Turn.REMOVAL, _LATEST_NS - entry.mtime_ns), _encode(action))

    def _old_names(self) -> Iterator[tuple[Entry, bytes]]:
        """Those in directories that stay, each with its path in the new tree."""
        for entry in chain.from_iterable(self._plan.ledger.postponed("removal")):
            if (parent := self._plan.new_path(entry.parent)) is not None:
                yield entry, os.path.join(parent, entry.name)

    def _actions(self) -> Iterator[_Action]:
        """All actions in their order, with the withdrawals before the first stale name."""
        ledger = self._plan.ledger

        def noted(prefix: bytes) -> Iterator[_Action]:
            return map(_decode, ledger.noted_in_order(prefix))

        def is_stale(action: _Action) -> bool:
            return ledger.is_marked("changed", b"%d/%b" % action.name)

        stale = list(islice((at for at, action in enumerate(noted(b"switch ")) if is_stale(action)), 2))
        for at, action in enumerate(noted(b"switch ")):
            if len(stale) > 1 and at == stale[0]:
                yield from noted(b"withdraw ")
            yield action

    # --- doing -------------------------------------------------------------------------------------------------------

    def _entry(self, path: bytes) -> Entry:
        entry = self._directories[path].entry
        assert entry is not None, "it has been found"
        return entry

    async def _narrow(self, path: bytes) -> None:
        """A directory that changes hands is root's meanwhile: the old owner must not see new files, nor the new owner
        old ones."""
        vfs, ino = self._site.client.shared.vfs, self._directories[path].ino
        now, wanted = (await self._live.look_up(path)).permissions, self._entry(path).permissions
        if now.uid not in (0, wanted.uid):
            await vfs.attributes.setattr(m.SetAttr(self._who, ino, uid=0))
            now = now._replace(uid=0)
        narrow = now.restricted_to(wanted)
        if narrow != wanted:
            self._widened.add(path)
        if narrow != now:
            await vfs.xattrs.set(self._who, ino, m.ACL_ACCESS, acl.encode(narrow.entries))

    async def _finish(self, paths: Sequence[bytes]) -> None:
        await do_each(self._live.set_attributes, map(self._entry, paths), AT_A_TIME)

    async def _rename(self, actions: Sequence[_Action]) -> None:
        names = list({name for one in actions for name in (one.name, *one.sources)})
        at, steps = dict(zip(names, await self._site.look_up(names), strict=True)), list[m.Step]()

        def move(source: Name, target: Name, inode: m.Inode, replaced: m.Inode | None) -> None:
            request = m.Rename(self._who, *source, *target)
            steps.append(_step(m.Op.RENAME, request, inode.ino, replaced.ino if replaced else InodeId(0)))
            at[source], at[target] = None, inode

        for action in actions:
            found = [(name, one) for name in action.sources if (one := at[name]) and action.ino in (0, one.ino)]
            if action.sources and not found:
                continue
            there, found = at[action.name], [] if action.withdraws else found
            if there is not None and there.is_dir and action.aside is not None:
                move(action.name, action.aside, there, None)
            elif there is not None and (not found or found[0][1].is_dir):
                op, kind = (m.Op.RMDIR, m.Rmdir) if there.is_dir else (m.Op.UNLINK, m.Unlink)
                steps.append(_step(op, kind(self._who, *action.name), there.ino, InodeId(0)))
                at[action.name] = None
            if found:
                move(found[0][0], action.name, found[0][1], at[action.name])
        try:
            await self._send(steps)
        finally:  # the client's cache knows nothing of steps that have not passed through it
            inos = {ino for step in steps for ino in (step.ino, step.replaced)} | {parent for parent, _ in at}
            self._site.client.shared.metadata.recalls.drop(set(at), inos, keeps_kernel_names=False)

    async def _send(self, steps: list[m.Step]) -> None:
        while some := tuple(steps):
            outcomes = (await self._site.client.shared.session.mutate(m.Op.STEPS, m.Steps(some), m.Stepped)).outcomes
            if outcomes[-1].code:
                error, ino = from_wire(outcomes[-1].code, outcomes[-1].text), steps[len(outcomes) - 1].ino
                moved = [path for path, one in self._directories.items() if one.is_moved and one.ino == ino]
                raise FileFailed(errno.EIO, str(error), moved[0]) if moved else error
            steps = steps[len(outcomes) :]

    async def _empty(self, stage: Name) -> None:
        def fail(path: bytes, reason: str) -> None:
            raise OSError(errno.EIO, reason, path)

        report = removal.Report(lambda _: None, fail)
        await removal.remove(rooted(self._site.client, stage[0]), os.fsdecode(stage[1]), report)


def _pages(actions: Iterable[_Action]) -> Iterator[list[_Action]]:
    """The actions for each command. Those that follow each other in one directory stay together if they can: they may
    replace the files of one checkpoint."""
    for _, alike in groupby(actions, lambda one: one.rights is None):
        page = list[_Action]()
        for _, run in groupby(alike, lambda one: one.name[0]):
            for some in batched(run, _AT_ONCE, strict=False):
                if len(page) + len(some) > _AT_ONCE:
                    yield page
                    page = []
                page += some
        yield page


def _is_hidden(path: bytes) -> bool:
    return b"/." in b"/" + path


def _step(op: m.Op, request: m.Rename | m.Unlink | m.Rmdir, ino: InodeId, replaced: InodeId) -> m.Step:
    return m.Step(op, msgspec.Raw(msgspec.msgpack.encode(request)), ino, replaced)
