"""Copier: compares files of the source with those of the target, and moves the bytes of those that differ."""

import errno
import stat
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Final

import trio
from msgspec.structs import replace
from xxhash import xxh3_128

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import CHANGES_TOGETHER_MAX, INLINE_BYTES_DEFAULT, MIB
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.comparison import (
    has_attributes,
    has_changed_since,
    has_coarse_time,
    has_fixed_time,
    has_later_attributes,
    looks_same,
    was_read_since,
)
from shoalfs.transfer.entries import (
    CHANGED,
    GONE,
    NEWER,
    SKIPS,
    SMALL_BYTES,
    Entry,
    Filesystem,
    Pair,
    Source,
    Target,
    changed_meanwhile,
    for_each,
)
from shoalfs.transfer.report import Action, Options, Report

_BATCH_BYTES: Final = 8 * MIB


def batches(pairs: Sequence[Pair]) -> Iterator[list[Pair]]:
    """Small files together, and each large one alone."""
    batch, size_bytes = list[Pair](), 0
    for pair in pairs:
        if pair[0].size_bytes <= SMALL_BYTES:
            batch.append(pair)
            size_bytes += pair[0].size_bytes
            if len(batch) == CHANGES_TOGETHER_MAX or size_bytes >= _BATCH_BYTES:
                yield batch
                batch, size_bytes = [], 0
    if batch:
        yield batch
    yield from ([pair] for pair in pairs if pair[0].size_bytes > SMALL_BYTES)


def _sound(entries: Sequence[Entry]) -> list[Entry]:
    return [entry for entry in entries if not entry.problem]


class Copier:
    def __init__(self, source: Source, target: Target, options: Options, report: Report) -> None:
        self._source = source
        self._target = target
        self._options = options
        self._report = report
        self._paid_until = 0.0

    def is_unchanged(self, new: Entry, old: Entry) -> bool:
        """Whether the listings alone show that a file needs nothing."""
        if not (new.is_described and old.is_described and looks_same(new, old)) or old.problem:
            return False
        if new.is_file and (self._doubts(new, old) or was_read_since(new, old)):
            return False
        self._options.restrict(new)
        return has_attributes(old, new)

    async def run(self, batch: Sequence[Pair]) -> dict[Action, list[Entry]]:
        """Copy or update the files of a batch that differ.

        Returns the entries by what was done, or tried if they have a problem.
        """
        done = await self._run(batch)
        failed = [entry for entry in done["copied"] if entry.problem and entry.problem not in SKIPS]
        if not failed:
            return done
        # The listing may be hours old, so a file that has changed since gets a second try.
        olds = {new.path: old for new, old in batch}
        again = [(now, olds[now.path]) for entry in failed if (now := await self.look_again(entry))]
        retried = {now.path for now, _ in again}
        done["copied"] = [entry for entry in done["copied"] if entry.path not in retried]
        for part in batches(again):
            for action, entries in (await self._run(part)).items():
                done[action] += entries
        for now, _ in again:
            if now.problem and now.problem not in SKIPS and await self.look_again(now):
                now.problem = CHANGED
        return done

    async def look_again(self, entry: Entry) -> Entry | None:
        """Find out whether a change of the source explains the problem of an entry, which then becomes GONE or CHANGED.

        Returns the file's new version, if that can be copied in its place.
        """
        if not isinstance(self._source, Filesystem) or self._options.follows or self._options.shares:
            return None
        try:
            now = await self._source.look_up(entry.path)
        except FileNotFoundError, NotADirectoryError:
            entry.problem = GONE
            return None
        except OSError:
            return None
        is_same_type = stat.S_IFMT(now.mode) == stat.S_IFMT(entry.mode)
        if now.problem or not entry.mode or (is_same_type and not entry.is_file):
            return None
        if is_same_type and (now.ino, now.size_bytes, now.mtime_ns) == (entry.ino, entry.size_bytes, entry.mtime_ns):
            return None
        entry.problem = CHANGED
        # Other names are going to be linked to this one, so it must still be the same file.
        return now if is_same_type and (now.ino == entry.ino or not entry.identity) else None

    async def _run(self, batch: Sequence[Pair]) -> dict[Action, list[Entry]]:
        same, first = await self._find_same(batch), batch[0][0]
        if self._source.is_stream and first.size_bytes > SMALL_BYTES and self._action(first, same) != "copied":
            try:
                if await self._copy_if_different(first, same[first.path]):
                    return {"copied": [first]}
            except OSError as error:
                first.fail(error)
        todo: dict[Action, list[Entry]] = {"copied": [], "updated": [], "unchanged": []}
        for new, _ in batch:
            todo[self._action(new, same)].append(new)
        if self._options.is_dry:
            return todo
        await for_each(self._target.set_attributes, todo["updated"])
        copied = _sound(todo["copied"])
        self._report.on_bytes(0)
        replaces = {old.path for _, old in batch if old is not None}
        if self._options.shares:
            await self._clone(copied, replaces)
        elif first.size_bytes > SMALL_BYTES:
            await for_each(lambda entry: self._copy_large(entry, self._source.read(entry)), copied)
        elif copied:
            await self._copy_small(copied, replaces)
        return todo

    async def _find_same(self, batch: Sequence[Pair]) -> dict[bytes, Entry]:
        """The target's entries that have the source's bytes. A large file of a stream is not read here."""
        both = [(new, old) for new, old in batch if old is not None]
        await self._target.describe([old for _, old in both])
        await self._source.describe([new for new, old in both if not (looks_same(new, old) and new.mode == old.mode)])
        for new, old in both:
            if new.problem:
                continue
            is_newer = old.mtime_ns > new.mtime_ns
            if self._options.updates and old.problem and not old.is_described:
                new.problem = f"not replaced, because the target cannot say whether it is newer: {old.problem}"
            elif self._options.updates and is_newer:
                new.problem = NEWER
            elif isinstance(self._target, Filesystem):
                self._options.note_replacement(new, old)
        same = {new.path: old for new, old in both if looks_same(new, old) and not (new.problem or old.problem)}
        doubted = [new for new, old in both if new.path in same and new.is_file and self._doubts(new, old)]

        async def compare_bytes(new: Entry) -> None:
            if not await self._holds(same[new.path], await self._digest(self._source, new)):
                del same[new.path]

        if small := [new for new in doubted if new.size_bytes <= SMALL_BYTES]:
            news, olds = [replace(new) for new in small], [replace(same[new.path]) for new in small]
            await self._pace(2 * sum(new.size_bytes for new in small))
            await self._source.load(news)
            await self._target.load(olds)
            for new, old in zip(news, olds, strict=True):
                if new.problem or old.problem or new.data != old.data:
                    del same[new.path]
        elif not self._source.is_stream:
            await for_each(compare_bytes, doubted)
        if isinstance(self._target, Filesystem) and not self._options.is_dry:
            await self._touch(self._target, [(new, old) for new, old in both if new.path in same and not new.problem])
        return same

    async def _touch(self, target: Filesystem, equal: Sequence[tuple[Entry, Entry]]) -> None:
        """Give equal copies the time of a later read, or a new ctime, which saves the next run a comparison.

        No data depends on either, so it may fail.
        """
        touched = []
        for new, old in equal:
            if not (is_read := was_read_since(new, old)):
                new.atime_ns = old.atime_ns
            if is_read or (new.is_file and has_changed_since(new, old)):
                touched.append(replace(old, atime_ns=new.atime_ns))
        await for_each(target.touch, touched)

    def _doubts(self, new: Entry, old: Entry) -> bool:
        """Whether two files of equal size and mtime may have other bytes."""
        if self._options.verifies or self._source.is_stream or has_fixed_time(new):
            return True
        # An object cannot record a comparison: after a restore, each backup would download all files again.
        return has_changed_since(new, old) and (isinstance(self._target, Filesystem) or has_coarse_time(old))

    def _action(self, new: Entry, same: dict[bytes, Entry]) -> Action:
        self._options.restrict(new)
        if new.problem or (old := same.get(new.path)) is None:
            return "copied"
        if has_attributes(old, new):
            return "unchanged"
        if self._options.updates and has_later_attributes(old, new):
            new.problem = NEWER
            return "copied"
        # With more names, an update would change other paths, too.
        return "updated" if new.is_file and not old.identity and isinstance(self._target, Filesystem) else "copied"

    async def _copy_if_different(self, new: Entry, old: Entry) -> bool:
        """Copy a file that can be read only once, unless the target has the same bytes.

        Up to the first difference, the copy takes the target's bytes.
        """
        equal, equal_bytes, held = xxh3_128(), 0, bytearray()

        async def joined(different: Buffer, rest: AsyncGenerator[Buffer]) -> AsyncGenerator[Buffer]:
            digest, left_bytes = xxh3_128(), equal_bytes
            async with aclosing(self._target.read(old)) as again:
                while left_bytes and (part := (await anext(again, b""))[:left_bytes]):
                    digest.update(part)
                    left_bytes -= len(part)
                    yield part
            if digest.digest() != equal.digest():
                raise changed_meanwhile()
            yield different
            async for part in rest:
                yield part

        async with aclosing(self._source.read(new)) as news:
            async with aclosing(self._target.read(old)) as olds:
                async for piece in news:
                    await self._pace(len(piece))
                    with suppress(OSError):  # what cannot be read is replaced
                        while len(held) < len(piece) and (more := await anext(olds, b"")):
                            held += more
                    if not held.startswith(piece):
                        break
                    del held[: len(piece)]
                    equal.update(piece)
                    equal_bytes += len(piece)
                else:
                    return False
            if not self._options.is_dry:
                await self._copy_large(new, joined(piece, news))
        return True

    async def _clone(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        """Inline files have no chunks, and are quicker to copy together. One that has changed is tried alone."""
        target = self._target
        assert isinstance(target, Filesystem)
        if inline := [entry for entry in entries if entry.size_bytes <= INLINE_BYTES_DEFAULT]:
            await self._copy_small(inline, replaces)
        files = [one for one in entries if one.is_file and (one.size_bytes > INLINE_BYTES_DEFAULT or one.problem)]
        for entry in files:
            entry.problem = ""
        await for_each(lambda entry: target.put_clone(self._source, entry.path, entry), files)
        self._report.on_bytes(sum(entry.size_bytes for entry in files))

    async def _copy_small(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        size_bytes = sum(entry.size_bytes for entry in entries)
        await self._pace(size_bytes)
        await self._source.load([entry for entry in entries if entry.is_file])
        for entry in entries:
            self._options.restrict(entry)
        await self._target.put_small(_sound(entries), replaces)
        self._report.on_bytes(sum(entry.size_bytes for entry in _sound(entries)))
        if self._options.verifies:
            files = [entry for entry in _sound(entries) if entry.is_file]
            await for_each(lambda entry: self._verify(entry, xxh3_128(entry.data or b"").digest()), files)
        for entry in entries:
            entry.data = None

    async def _copy_large(self, entry: Entry, read: AsyncGenerator[Buffer]) -> None:
        digest = xxh3_128()

        async def pieces() -> AsyncGenerator[Buffer]:
            async with aclosing(read):
                async for piece in read:
                    await self._pace(len(piece))
                    if self._options.verifies:
                        digest.update(piece)
                    self._report.on_bytes(len(piece))
                    yield piece

        await self._source.describe([entry])
        self._options.restrict(entry)
        if not entry.problem:
            async with aclosing(pieces()) as paced:
                await self._target.put_large(entry, paced)
            if self._options.verifies:
                await self._verify(entry, digest.digest())

    async def patch(
        self, entry: Entry, base: ClusterTree | None, path: bytes, ranges: Sequence[tuple[int, int]]
    ) -> None:
        """Copy a file between clusters, of which only ``ranges`` are sent: see :meth:`ClusterTree.put_patched`."""
        source, target = self._source, self._target
        assert isinstance(source, ClusterTree)
        assert isinstance(target, ClusterTree)

        async def read(first: int, end: int) -> AsyncGenerator[Buffer]:
            async with aclosing(source.read(entry, first, end)) as pieces:
                async for piece in pieces:
                    await self._pace(len(piece))
                    self._report.on_bytes(len(piece))
                    yield piece

        await target.put_patched(entry, base, path, ranges, read)

    async def _verify(self, entry: Entry, digest: bytes) -> None:
        """A wrong copy is removed, because the next run would take it for a good one."""
        if await self._digest(self._target, replace(entry, is_described=False)) != digest:
            await self._target.remove(entry)
            raise OSError(errno.EIO, "the target returns other bytes than it was sent")

    async def _holds(self, old: Entry, digest: bytes) -> bool:
        try:
            return await self._digest(self._target, old) == digest
        except OSError:
            return False  # so it is copied again

    async def _digest(self, tree: Source, entry: Entry) -> bytes:
        digest = xxh3_128()
        async with aclosing(tree.read(entry)) as pieces:
            async for piece in pieces:
                await self._pace(len(piece))
                digest.update(piece)
        return bytes(digest.digest())

    async def _pace(self, size_bytes: int) -> None:
        if self._options.bytes_per_s:
            self._paid_until = max(self._paid_until, trio.current_time() - 1) + size_bytes / self._options.bytes_per_s
            await trio.sleep_until(self._paid_until)
