"""Lets a forked metadata node fork the worker of `shoal fsck`, too: an interpreter's start is most of a small check.

A node has threads and an open store, so it cannot fork itself. It asks the process of `commands.py`.
"""

import json
import os
import select
import signal
import socket
from contextlib import suppress
from types import SimpleNamespace

import trio


class _Worker:
    """What `mds/check/worker_pool.py` uses of trio.Process."""

    def __init__(self, forker: socket.socket, arguments: list[str]) -> None:
        (reading, stdin), (stdout, writing), (outcome, reporting) = os.pipe(), os.pipe(), os.pipe()
        request = {"check": arguments, "namespaces": []}
        socket.send_fds(forker, [json.dumps(request).encode()], [reading, writing, reporting])
        for descriptor in (reading, writing, reporting):
            os.close(descriptor)
        self.stdin, self.stdout, self._outcome = map(trio.lowlevel.FdStream, (stdin, stdout, outcome))
        self._pid = 0
        self._ended = select.poll()
        self._ended.register(outcome)
        self._waiting = trio.Lock()

    async def begin(self) -> None:
        """The process cannot end before its first request."""
        self._pid = int(await self._outcome.receive_some())

    def kill(self) -> None:
        if self._pid and not self._ended.poll(0):
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)

    async def wait(self) -> None:
        async with self._waiting:
            if self._pid:
                await self._outcome.receive_some()
                self._outcome.close()
                self._pid = 0


def use(forker: socket.socket) -> None:
    """In the node's process."""
    from shoalfs.mds.check import worker_pool

    async def open_process(command: list[str], **pipes: int) -> _Worker | trio.Process:
        try:
            worker = _Worker(forker, command[command.index("-m") + 2 :])
        except ConnectionError:  # the node has outlived the process of the test that started it
            return await trio.lowlevel.open_process(command, **pipes)
        with trio.CancelScope(shield=True):
            await worker.begin()
        return worker

    worker_pool.trio = SimpleNamespace(**vars(trio) | {"lowlevel": SimpleNamespace(open_process=open_process)})
