"""What it costs a policy to choose its files, by the number of files that exist.

A store is filled as for `python -m bench namespace_check`: directories of 1,000 files, every tenth file with a chunk. A
metadata node serves it, and a policy for the root directory is asked what it would move, as by `shoal tier policy
test`: for the first time; again; after 100 files have become old; and with the index opened anew. Printed for each:
seconds, the processor time of this process, and how many names and inodes came from the metadata node.

    python -m bench candidates [files ...]
"""

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trio
from bench.metadata.namespace_check import CLUSTER, _await_socket, fill

from shoalfs.base.ids import ROOT_INODE
from shoalfs.client.connect import connect_async
from shoalfs.host.connection import Reach, connect
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.mds import messages as m
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.tiers.index_file import open_index
from shoalfs.tiers.policy import Policy
from shoalfs.tiers.records import Records
from shoalfs.tiers.runner import Runner
from shoalfs.tiers.throttle import Rates

_AGED = 100
_YEAR_S = 365 * 86_400


@contextmanager
def metadata_node(top: Path) -> Iterator[str]:
    """Runs one in this directory; gives its address."""
    address, config = f"unix:{top}/mds.sock", top / "mds.toml"
    config.write_text(f'[cluster]\nid = "{CLUSTER.hex()}"\n[mds]\ndata_dir = "{top}/mds"\nlisten = "{address}"\n')
    (top / "mds.sock").unlink(missing_ok=True)
    command = [sys.executable, "-m", "shoalfs", "mds", "run", "--config", str(config)]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as node:
        try:
            _await_socket(top, node)
            yield address
        finally:
            node.terminate()


async def measure(address: str, path: Path, files: int) -> None:
    async with connect(Reach((address,))) as operator:
        await mutate(operator, m.Op.CREATE_POOL, m.CreatePool("cold", 1))
        status = await ask_status(operator)
    policy = Policy(ino=ROOT_INODE, path="/", pool="cold", after_s=100 * _YEAR_S)  # the files are of 1970

    async def choose(runner: Runner, what: str, expected: int) -> None:
        began, worked, rows = time.perf_counter(), time.process_time(), runner.follower.rows
        plan = await runner.plan(policy, status)
        assert (plan.out.seen, plan.out.failed) == (expected, 0), plan
        took = f"{time.perf_counter() - began:9.3f} s {time.process_time() - worked:9.3f} s of CPU"
        print(f"{files:>11,} files  {what:<14} {took} {runner.follower.rows - rows:>11,} rows", flush=True)

    async with connect_async(address) as own:
        client = own.as_user(0, 0)
        await Records(client).put(policy)
        async with open_index(path) as index:
            runner = Runner(client, index, Rates())
            await choose(runner, "first time", 0)
            await choose(runner, "nothing due", 0)
            for number in range(_AGED):
                name, old_ns = f"/d{number * (files // 1_000) // _AGED:06}/f{number * 10:06}", -60 * _YEAR_S * 10**9
                await client.utime(name, atime_ns=old_ns, mtime_ns=old_ns)
            await choose(runner, f"{_AGED} due", _AGED)
        async with open_index(path) as index:
            await choose(Runner(client, index, Rates()), "opened anew", _AGED)


def main() -> None:
    for files in [max(1_000, int(text)) for text in sys.argv[1:]] or [10_000, 100_000, 1_000_000]:
        with tempfile.TemporaryDirectory() as name:
            top = Path(name)
            with metadata_node(top):
                pass  # it makes the store
            store = LmdbStore.open(f"{top}/mds/store")
            fill(store, files)
            store.close()
            with metadata_node(top) as address:
                trio.run(measure, address, top / "index", files)
            print(f"{files:>11,} files  the index has {(top / 'index').stat().st_size / 1e6:,.1f} MB")


if __name__ == "__main__":
    main()
