"""STEPS: apply, in their order, changes that a mount has made under write leases and has shown to its programs.

All of them are one command, so they are applied once however often they are sent. Each is applied by the function of
its own operation, with all its checks, or with the same result in a run (`mds/ops/namespace/file_run.py`). The leases
decide the outcome, so a step is refused only if they were lost, or if the chunks of a file are not accepted.

* A NEW_FILES stands for the CREATE steps that are packed in it (`mds/messages/packed_files.py`).
* A step names the inodes that it means. One that comes late never removes a newer file of the same name.
* What follows a refused step is not tried, because a program may have removed the original of a copy that was refused,
  or marked it as done. Nor is what follows a commit that is done only in part.
* Nor are the steps tried that follow once many extents were linked or replaced (`mds/store/bounds.py`).
"""

import errno
from itertools import compress, filterfalse
from typing import Any, Final

import msgspec

from shoalfs.base.errors import BadMessage, DamagedRecord, PosixError, ShoalError, wire_code
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import STEP_COMMANDS_MAX, STEP_LINKS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.messages import packed_files
from shoalfs.mds.model import dentry
from shoalfs.mds.model.inode import load, store
from shoalfs.mds.model.later_fields import encode_reply
from shoalfs.mds.model.mirrors import Copies
from shoalfs.mds.model.step import count_of, request_of
from shoalfs.mds.ops.data.commit_extents import commit_extents
from shoalfs.mds.ops.data.commit_inline import commit_inline
from shoalfs.mds.ops.namespace.create import create, times_after_late_step
from shoalfs.mds.ops.namespace.file_kinds import created
from shoalfs.mds.ops.namespace.file_run import IN_RUNS, FileRun
from shoalfs.mds.ops.namespace.link import link
from shoalfs.mds.ops.namespace.make_entry import is_reserved
from shoalfs.mds.ops.namespace.mkdir import mkdir
from shoalfs.mds.ops.namespace.read_only import step_refusal
from shoalfs.mds.ops.namespace.rename import rename
from shoalfs.mds.ops.namespace.rmdir import rmdir
from shoalfs.mds.ops.namespace.run_sums import DONE, Progress
from shoalfs.mds.ops.namespace.setattr import setattr_
from shoalfs.mds.ops.namespace.setxattr import setxattr
from shoalfs.mds.ops.namespace.symlink import symlink
from shoalfs.mds.ops.namespace.unlink import unlink
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context, Quotas
from shoalfs.mds.store.txn import ReadTxn, Txn
from shoalfs.mds.store.write_batch import WriteBatch

_TEXT_MAX: Final = 100  # characters of a refusal
_MAKES_DIRECTORY: Final[dict[int, bool]] = {m.Op.CREATE: False, m.Op.MKDIR: True, m.Op.SYMLINK: False}
_CREATE: Final = int(m.Op.CREATE)
_COMMIT_EXTENTS: Final = int(m.Op.COMMIT_EXTENTS)
_LINKING: Final = (_CREATE, _COMMIT_EXTENTS)
_encode: Final = msgspec.msgpack.Encoder().encode
_progress_of: Final = msgspec.msgpack.Decoder(m.Progress).decode


def steps(txn: Txn, context: Context, request: m.Steps) -> m.Stepped | m.RawStepped:
    """Apply steps in their order.

    Raises BadMessage if there are too many. The refusal of a step is an outcome in the reply.
    """
    takes_packed = context.rules.packed_files
    if (sum(count_of(request.steps)) if takes_packed else len(request.steps)) > m.STEPS_TOGETHER_MAX:
        raise BadMessage(f"at most {m.STEPS_TOGETHER_MAX} steps travel together")
    if request.after and context.rules.chained_steps and not _are_applied(txn, context, *request.after):
        return m.Stepped((), (), (), ())
    context = msgspec.structs.replace(context, quotas=Quotas.PROMISED)
    assert isinstance(txn, WriteBatch)  # the state machine applies all commands in one
    progress, left, at = Progress(), list(request.steps), 0
    barred_at, barred = step_refusal(txn, Copies.of(txn, context.session), left)
    del left[barred_at:]
    outcomes, has_name, made = progress.outcomes, progress.has_name, progress.made
    run, was_refused, files_go_on = FileRun(txn, context, progress), False, not context.rules.refusal_ends_steps
    while at < len(left) and not progress.is_spent(context):
        step = left[at]
        if was_refused and step.op != _CREATE:
            break
        if step.op == m.NEW_FILES and takes_packed and (files := packed_files.files_in(step)) is not None:
            left[at : at + 1] = () if run.apply_packed(files) else packed_files.steps_of(files)
            continue
        if step.op in IN_RUNS and not context.is_copier and (count := run.apply(left, at)):
            at += count
            continue
        at += 1
        run.save()
        outcome = _try(txn, context, step, run.time_of(step.at_ns), progress)
        outcomes.append(_encode(outcome))
        progress.size_bytes += len(outcome.body) + len(outcome.text.encode())
        if outcome.code:
            was_refused = True
            if step.op != _CREATE or not files_go_on:
                break
        elif step.op == _COMMIT_EXTENTS:
            if not _progress_of(outcome.body).is_done:
                break
        elif step.op in _MAKES_DIRECTORY:
            made[step.ino] = _MAKES_DIRECTORY[step.op]
    else:
        if barred is not None and at == len(left) and not was_refused:
            outcomes.append(_encode(m.Outcome(wire_code(barred), str(barred)[:_TEXT_MAX])))
    run.save()
    header = _encode([None] * len(outcomes)).removesuffix(_encode(None) * len(outcomes))  # of an array so long
    return m.RawStepped(
        msgspec.Raw(b"".join((header, *outcomes))),
        changed=tuple(filter(has_name.get, has_name)),
        removed=tuple(filterfalse(has_name.get, has_name)),
        made=tuple(compress(made.items(), map(has_name.get, made))),
    )


def _are_applied(txn: ReadTxn, context: Context, slot: int, seq: int, count: int) -> bool:
    """Whether the recorded reply to this command of the session has so many steps, and no refusal."""
    recorded = records.RECORDED.load(txn, keys.slot(context.session, slot)) if 0 <= slot < STEP_COMMANDS_MAX else None
    if recorded is None or (recorded.seq, recorded.op, recorded.outcome.code) != (seq, m.Op.STEPS, 0):
        return False
    outcomes = msgspec.msgpack.decode(recorded.outcome.body, type=m.Stepped).outcomes
    return len(outcomes) == count > 0 and not outcomes[-1].code


def _try(txn: WriteBatch, context: Context, step: m.Step, at_ns: int, progress: Progress) -> m.Outcome:
    has_name, writes = progress.has_name, txn.writes
    late_ns = context.now_ns - at_ns if context.rules.late_steps else 0
    try:
        request = request_of(step, context.rules, context.cluster_version)
        progress.extents += len(request.extents) if step.op in _LINKING else 0
        if type(request) is m.CommitExtents and request.ino == step.ino:
            with_all = load(txn, step.ino).extents + len(request.extents)
            committed = commit_extents(txn, context, request)
            progress.extents += max(0, with_all - committed.inode.extents)
            has_name[step.ino] = bool(committed.inode.nlink)
            if context.changes is not None:
                context.changes.applied(request, (committed.inode,))
            return m.Outcome(0, "", msgspec.Raw(encode_reply(committed)))
        names = m.names_of(request)
        newer = _newer_directories(txn, context, request, at_ns) if names else ()
        inodes = _apply(txn, msgspec.structs.replace(context, now_ns=at_ns, late_ns=late_ns), step, request)
    except DamagedRecord:
        raise
    except ShoalError as error:
        assert txn.writes == writes, f"a step of operation {step.op} wrote before it was refused"
        return m.Outcome(wire_code(error), str(error)[:_TEXT_MAX])
    for one in newer:
        mtime_ns, ctime_ns = times_after_late_step((one.mtime_ns, one.ctime_ns), at_ns, context.rules)
        store(txn, msgspec.structs.replace(load(txn, one.ino), mtime_ns=mtime_ns, ctime_ns=ctime_ns))
    if context.changes is not None:
        context.changes.applied(request, inodes)
    for directory, _ in names:
        has_name[directory] = True
    for inode in inodes:
        has_name[inode.ino] = bool(inode.nlink)
    return created(inodes[0]) if step.op == _CREATE else DONE


def _newer_directories(txn: ReadTxn, context: Context, request: Any, at_ns: int) -> list[m.Inode]:
    """Return the request's directories that have changed since the step: they are shared, or its mount was stuck.

    Their times do not go back. A CREATE has that rule itself.
    """
    if type(request) is m.Create or not context.rules.late_steps:
        return []
    return [one for ino, _ in m.names_of(request) if at_ns < (one := load(txn, ino)).ctime_ns <= context.now_ns]


def _apply(txn: Txn, context: Context, step: m.Step, request: Any) -> tuple[m.Inode, ...]:
    """Apply one step. Returns the inodes that it has made or changed, besides the directories of its names."""
    if isinstance(request, m.Mkdir):
        return (mkdir(txn, context, request, step.ino).inode,)
    if isinstance(request, m.Symlink):
        return (symlink(txn, context, request, step.ino).inode,)
    if isinstance(request, m.Link) and request.ino == step.ino:
        return (_link(txn, context, request),)
    if isinstance(request, m.Unlink):
        _expect(txn, request.parent, request.name, step.ino)
        return (unlink(txn, context, request).inode,)
    if isinstance(request, m.Rmdir):
        _expect(txn, request.parent, request.name, step.ino)
        return (rmdir(txn, context, request).inode,)
    if isinstance(request, m.Rename) and request.flags in (0, m.RenameFlags.NOREPLACE):
        _expect(txn, request.parent, request.name, step.ino)
        _expect(txn, request.new_parent, request.new_name, step.replaced or None)
        renamed = rename(txn, context, request)
        return (renamed.moved,) if renamed.other is None else (renamed.moved, renamed.other)
    if isinstance(request, m.Create) and request.ino == step.ino:
        return (create(txn, context, request).inode,)
    if isinstance(request, m.SetAttr) and request.ino == step.ino and request.size_bytes is None:
        return (setattr_(txn, context, request).inode,)
    if isinstance(request, m.SetXattr) and request.ino == step.ino and request.is_plain:
        return (_set_xattr(txn, context, request),)
    if isinstance(request, m.CommitInline) and request.ino == step.ino:
        # As for an attribute: a full store grows by at most INLINE_BYTES_MAX for each file that it has.
        return (commit_inline(txn, msgspec.structs.replace(context, is_full=False), request).inode,)
    raise BadMessage("a step exchanges names, truncates, or names two inodes for one")


def _link(txn: Txn, context: Context, request: m.Link) -> m.Inode:
    """A mount learns of a full store only with its next renewal, so that takes a bounded number of names for a file."""
    if context.is_full and context.rules.step_links:
        context = msgspec.structs.replace(context, is_full=load(txn, request.ino).nlink >= STEP_LINKS_MAX)
    elif context.is_full and is_reserved(txn, context, request.ino) and load(txn, request.ino).nlink == 1:
        context = msgspec.structs.replace(context, is_full=False)
    return link(txn, context, request).inode


def _set_xattr(txn: Txn, context: Context, request: m.SetXattr) -> m.Inode:
    """A mount learns of a full store only with its next renewal, so that takes a bounded amount for each inode."""
    if context.is_full and request.fits_step(load(txn, request.ino)):
        context = msgspec.structs.replace(context, is_full=False)
    return setxattr(txn, context, request).inode


def _expect(txn: ReadTxn, parent: InodeId, name: bytes, ino: InodeId | None) -> None:
    dentry.check_name(name)
    entry = dentry.find(txn, load(txn, parent), name)
    if (None if entry is None else entry.ino) != ino:
        raise PosixError(errno.ESTALE, "another client has changed the name meanwhile")
