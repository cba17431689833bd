"""A client that commits a few bytes every 20 ms, as an fsync does: `python quiet_client.py ADDRESS...`.

For each line on its standard input it prints a list in JSON: how long each commit since the last one took, in seconds.
It is a process of its own, so that it does not wait for the invented peers.
"""

import json
import sys
from contextlib import asynccontextmanager

import trio

from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import caches_nothing, open_session
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

PAUSE_S = 0.02


@asynccontextmanager
async def session_at(addresses, name):
    async with (
        open_network(Carriers.standard(None), Hello(role=m.CLIENT, name=name), caches_nothing()) as network,
        open_session(network, addresses, name) as session,
    ):
        yield session


async def main():
    waits_s, committing = [], trio.Lock()

    async def commit(request):
        while True:
            async with committing:
                began = trio.current_time()
                await session.mutate(m.Op.COMMIT_INLINE, request, m.Committed)
                waits_s.append(trio.current_time() - began)
            await trio.sleep(PAUSE_S)

    async with session_at(sys.argv[1:], "quiet") as session, trio.open_nursery() as nursery:
        create = m.Create(m.ROOT_CREDENTIALS, ROOT_INODE, b"quiet", 0o644, False)
        ino = (await session.mutate(m.Op.CREATE, create, m.Created)).inode.ino
        nursery.start_soon(commit, m.CommitInline(ino, (m.Patch(0, b"progress"),)))
        print(flush=True)
        while await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            async with committing:  # a commit that hangs belongs to this stage
                print(json.dumps(waits_s), flush=True)
                waits_s.clear()
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
