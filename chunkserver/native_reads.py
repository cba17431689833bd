"""NativeReads: has native threads answer GET and GET_MANY (`transport/rpc/read_threads.py`).

Python says what each connection may read and which disks there are, and repeats the reads that have failed.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, Never

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.client.messages import GET, GET_MANY
from shoalfs.chunkserver.gate import Gate
from shoalfs.chunkserver.native.interface import Extension, extension
from shoalfs.chunkserver.target.target import Target
from shoalfs.chunkserver.target.target_manager import TargetSet
from shoalfs.transport.native.serving import ConnectionHandle
from shoalfs.transport.rpc.read_threads import ReadThreads
from shoalfs.transport.rpc.service import Service

_RECHECKS_MAX: Final = 64  # at a time


class NativeReads(ReadThreads):
    """Made by :func:`serving_natively`. It is the ``adopter`` of the service."""

    def __init__(
        self, native: Extension, service: Service, targets: TargetSet, gate: Gate | None, nursery: trio.Nursery
    ) -> None:
        super().__init__(native, native.start(), service, (GET, GET_MANY))
        self._native = native
        self._targets = targets
        self._gate = gate
        self._nursery = nursery
        self._rechecks: set[tuple[Target, ChunkId]] = set()

    def apply_rules(self) -> None:
        """The gate has new rules."""
        for handle, (connection, _) in self._adopted.items():
            self._set_access(handle, connection.client_name)

    def _set_access(self, handle: ConnectionHandle, name: str) -> None:
        restriction = self._gate.restriction(name) if name and self._gate is not None else None
        key, serials = restriction or (b"", {})
        packed = b"".join(serial.to_bytes(8, "big") for serial in serials)
        self._native.set_access(handle, restriction is None, key, name, packed)

    def collect(self) -> None:
        super().collect()
        for target in self._targets.living.values():
            before = target.counters["native_gets"]
            failed = target.native.collect(target.counters) if target.native is not None else ()
            target.jobs.note(target.counters["native_gets"] - before)
            for chunk, offset, length in failed:
                if len(self._rechecks) < _RECHECKS_MAX and (target, chunk) not in self._rechecks:
                    self._rechecks.add((target, chunk))
                    self._nursery.start_soon(self._recheck, target, chunk, offset, length)

    async def _recheck(self, target: Target, chunk: ChunkId, offset_bytes: int, length_bytes: int) -> None:
        """Repeat a read that has failed in a native thread. Its client may have gone to another copy."""
        with suppress(ShoalError):  # the store has logged and counted what is wrong
            await target.get(chunk, offset_bytes, length_bytes)
        self._rechecks.remove((target, chunk))

    async def follow_targets(self) -> Never:
        while True:
            disks = [target.native.handle for target in self._targets.living.values() if target.native is not None]
            self._native.set_disks(self._server, disks)
            await self._targets.changed.wait()

    def stop(self) -> None:
        self._native.set_disks(self._server, [])
        super().stop()


@asynccontextmanager
async def serving_natively(service: Service, targets: TargetSet, gate: Gate | None) -> AsyncIterator[None]:
    """Native threads serve reads inside the ``with`` block. Listen only inside it."""
    reads = None
    try:
        async with trio.open_nursery() as nursery:
            service.adopter = reads = NativeReads(extension(), service, targets, gate, nursery)
            if gate is not None:
                gate.on_change = reads.apply_rules
            nursery.start_soon(reads.follow_targets)
            nursery.start_soon(reads.keep_collecting)
            yield
            nursery.cancel_scope.cancel()
    finally:
        service.adopter = None
        if reads is not None:
            reads.stop()
