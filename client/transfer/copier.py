"""Copier: compares files of the source with those of the target, and moves the bytes of those that differ."""

import errno
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace
from xxhash import xxh3_128

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import CHANGES_TOGETHER_MAX, INLINE_BYTES_DEFAULT, MIB
from shoalfs.client.transfer.entries import SMALL_BYTES, Entry, Filesystem, Source, Target, for_each
from shoalfs.client.transfer.report import Action, Options, Report

_BATCH_BYTES: Final = 8 * MIB

Pair = tuple[Entry, Entry | None]
"""An entry of the source, and what the target has at its path."""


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


def looks_same(new: Entry, old: Entry) -> bool:
    return (new.is_file, new.size_bytes, new.mtime_ns, new.link) == (
        old.is_file,
        old.size_bytes,
        old.mtime_ns,
        old.link,
    )


def has_attributes(old: Entry, new: Entry) -> bool:
    return old.mode == new.mode and new.owner in (None, old.owner) and new.xattrs.items() <= old.xattrs.items()


def _sound(entries: Sequence[Entry]) -> list[Entry]:
    return [entry for entry in entries if not entry.problem]


class Copier:
    def __init__(self, source: Source, target: Target, options: Options, report: Report) -> None:
        self._source = source
        self._target = target
        self._options = options
        self._report = report
        self._paid_until = 0.0

    async def run(self, batch: Sequence[Pair]) -> dict[Action, list[Entry]]:
        """Returns the entries by what was done, or tried if they have a problem."""
        todo = await self._compare(batch)
        if self._options.is_dry:
            return todo
        if isinstance(self._target, Filesystem):
            await for_each(self._target.set_attributes, todo["updated"])
        copied = _sound(todo["copied"])
        self._report.on_bytes(0)
        replaces = {old.path for _, old in batch if old is not None}
        if self._options.shares:
            await self._clone(copied, replaces)
        elif batch[0][0].size_bytes > SMALL_BYTES:
            await for_each(self._copy_large, copied)
        elif copied:
            await self._copy_small(copied, replaces)
        return todo

    async def _compare(self, batch: Sequence[Pair]) -> dict[Action, list[Entry]]:
        both = [(new, old) for new, old in batch if old is not None]
        await self._target.describe([old for _, old in both])
        await self._source.describe([new for new, old in both if not (looks_same(new, old) and new.mode == old.mode)])
        same = {new.path: old for new, old in both if looks_same(new, old) and not (new.problem or old.problem)}

        async def compare_bytes(new: Entry) -> None:
            is_read_once = self._source.is_stream and new.data is None
            if is_read_once or not await self._holds(same[new.path], await self._digest(self._source, new)):
                del same[new.path]

        if self._options.verifies:
            await for_each(compare_bytes, [new for new, _ in both if new.path in same and new.is_file])
        todo: dict[Action, list[Entry]] = {"copied": [], "updated": [], "unchanged": []}
        for new, _ in batch:
            self._options.restrict(new)
            old = None if new.problem else same.get(new.path)
            if old is not None and has_attributes(old, new):
                todo["unchanged"].append(new)
            elif old is not None and new.is_file and not old.identity and isinstance(self._target, Filesystem):
                todo["updated"].append(new)  # with more names, that would change other paths, too
            else:
                todo["copied"].append(new)
        return todo

    async def _clone(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        """Inline files have no chunks, and are quicker to copy together. One that has changed is tried alone."""
        assert isinstance(self._target, Filesystem)
        if inline := [entry for entry in entries if entry.size_bytes <= INLINE_BYTES_DEFAULT]:
            await self._copy_small(inline, replaces)
        files = [one for one in entries if one.is_file and (one.size_bytes > INLINE_BYTES_DEFAULT or one.problem)]
        for entry in files:
            entry.problem = ""
        await for_each(partial(self._target.put_clone, self._source), files)
        self._report.on_bytes(sum(entry.size_bytes for entry in files))

    async def _copy_small(self, entries: Sequence[Entry], replaces: set[bytes]) -> None:
        size_bytes = sum(entry.size_bytes for entry in entries)
        await self._pace(size_bytes)
        await self._source.load([entry for entry in entries if entry.is_file])
        for entry in entries:
            self._options.restrict(entry)
        await self._target.put_small(_sound(entries), replaces)
        self._report.on_bytes(size_bytes)
        if self._options.verifies:
            files = [entry for entry in _sound(entries) if entry.is_file]
            await for_each(lambda entry: self._verify(entry, xxh3_128(entry.data or b"").digest()), files)
        for entry in entries:
            entry.data = None

    async def _copy_large(self, entry: Entry) -> None:
        digest = xxh3_128()

        async def pieces() -> AsyncGenerator[Buffer, None]:
            async with aclosing(self._source.read(entry)) as read:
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
