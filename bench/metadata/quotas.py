"""What usage and quotas cost.

machine: processor time of the state machine for each create with 100 bytes, 64 in an entry as a mount sends them.
mount:   files of 100 bytes that one program creates on a mount (needs root).
du:      the usage of a tree with many files, and the upgrade of such a store from format 3 (needs root).
"""

import argparse
import os
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import msgspec
from bench.metadata.metadata import Log

from harness.cluster import Cluster
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.base.limits import CHANGES_TOGETHER_MAX, INODE_RANGE_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.leader.quota_leases import TIGHT_FILES
from shoalfs.mds.model import dentry, usage
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.upgrade import upgrade
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.write_batch import WriteBatch

_DATA = bytes(100)
_PER_DIRECTORY = 1_000
_ROUNDS = 3  # the least time counts
_FAR = m.Limits(1 << 50, 1 << 40)


def machine() -> None:
    print(f"{'microseconds for a create':28}{'not counted':>14}{'counted':>14}{'3 quotas':>14}")
    for depth in (1, 4, 16):
        row = [min(_apply_us(depth, way) for _ in range(_ROUNDS)) for way in ("not counted", "counted", "limited")]
        print(f"{f'{depth} directories deep':28}" + "".join(f"{us:14.1f}" for us in row), flush=True)


def _apply_us(depth: int, way: str) -> float:
    with ExitStack() as stack:
        store = LmdbStore.open(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(store.close)
        log = Log(store)
        log.open_session()
        for level in range(depth):
            log.apply([log.command(m.Op.MKDIR, m.Mkdir(m.ROOT_CREDENTIALS, InodeId(ROOT_INODE + level), b"d", 0o755))])
        parent = InodeId(ROOT_INODE + depth)
        log.apply([log.command(m.Op.RESERVE_INODES, m.ReserveInodes(INODE_RANGE_MAX))])
        if way == "not counted":
            stack.enter_context(patch.object(usage, "count", lambda *_: None))
        for kind in m.AccountKind if way == "limited" else ():
            request = m.SetQuota(m.Account(kind, parent if kind is m.AccountKind.DIRECTORY else 0), _FAR)
            log.apply([(SessionId(0), log.command(m.Op.SET_QUOTA, request)[1])])
        inos = map(InodeId, range(parent + 1, parent + 1 + INODE_RANGE_MAX))
        creates = [m.Create(m.ROOT_CREDENTIALS, parent, b"%d" % ino, 0o644, True, 0, ino, _DATA) for ino in inos]
        commands = [log.command(m.Op.CREATE, create) for create in creates]
        began = time.process_time()
        for at in range(0, len(commands), CHANGES_TOGETHER_MAX):
            log.apply(commands[at : at + CHANGES_TOGETHER_MAX])
        return (time.process_time() - began) / len(commands) * 1e6


def mount(files: int) -> None:
    print(f"{'':44}{'files/s':>10}{'mds us':>10}{'mount us':>10}")
    with Cluster() as cluster:
        cluster.up()
        cases = (
            ("no quota, under the write lease", None, files),
            ("far from the quota, under the write lease", 100 * TIGHT_FILES + files, files),
            ("near the quota: the leader creates each", TIGHT_FILES - 1, min(files // 20, TIGHT_FILES // 2)),
        )
        for number, (title, limit, count) in enumerate(cases):
            directory = cluster.point / str(number) / "b/c/d"
            directory.mkdir(parents=True)
            if limit is not None:
                cluster.run("quota", "set", cluster.point / str(number), "--files", limit, "--state", cluster.state)
            before, began = _processor_s(cluster), time.monotonic()
            for name in range(count):
                (directory / str(name)).write_bytes(_DATA)
            assert b" files=%d " % count in os.getxattr(directory, m.USAGE_XATTR)
            rate, after = count / (time.monotonic() - began), _processor_s(cluster)
            each = "".join(f"{(after[kind] - before[kind]) / count * 1e6:10.0f}" for kind in ("mds", "mount"))
            print(f"{title:44}{rate:10.0f}{each}", flush=True)
        cluster.down()


def _processor_s(cluster: Cluster) -> dict[str, float]:
    """By the kind of process; of several, the last."""
    found = {}
    for record in cluster.records():
        fields = Path(f"/proc/{record.process.pid}/stat").read_text().rpartition(")")[2].split()
        found[record.kind] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return found


def du(files: int, *, upgrades: bool) -> None:
    with Cluster() as cluster:
        cluster.up()
        cluster.down()
        store = LmdbStore.open(str(cluster.state / "data/mds-1/store"))
        fill(store, files)
        store.checkpoint().write()
        if upgrades:
            _upgrade(store, files)
        store.close()
        cluster.up()
        took_s = []
        for _ in range(200):
            began = time.monotonic()
            value = os.getxattr(cluster.point, m.USAGE_XATTR)
            took_s.append(time.monotonic() - began)
        print(f"{value.decode()}: the attribute takes {statistics.median(took_s) * 1000:.2f} ms")
        began = time.monotonic()
        cluster.run("du", cluster.point)
        print(f"shoal du takes {time.monotonic() - began:.2f} s, without the start of Python")
        cluster.down()


def fill(store: LmdbStore, files: int) -> None:
    """Empty files, by the functions that the operations use."""
    for first in range(0, files, _PER_DIRECTORY):
        with store.write() as txn:
            batch = WriteBatch(txn)
            directory = _make(batch, ROOT_INODE, first, 0o40755)
            for number in range(first, min(first + _PER_DIRECTORY, files)):
                _make(batch, directory, number, 0o100644)
            batch.flush()


def _make(batch: WriteBatch, ino: InodeId, number: int, mode: int) -> InodeId:
    parent = inodes.load(batch, ino)
    child = inodes.make(batch, parent, mode=mode, uid=0, gid=0, now_ns=0, rdev=0, size_bytes=0)
    inodes.store(batch, dentry.insert(batch, parent, b"%09d" % number, child, 0))
    return child.ino


def _upgrade(store: LmdbStore, files: int) -> None:
    with store.write() as txn:
        made = records.FORMAT.require(txn, keys.FORMAT)
        records.FORMAT.store(txn, keys.FORMAT, msgspec.structs.replace(made, version=3))
    began = time.process_time()
    upgrade(store, lambda: store.checkpoint().write())
    print(f"the upgrade takes {(time.process_time() - began) / files * 1e6:.0f} us of processor time for each file")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", choices=("machine", "mount", "du"))
    parser.add_argument("--files", type=int, help="20,000 for mount, 1,000,000 for du")
    parser.add_argument("--upgrade", action="store_true", help="with du: upgrade the store first")
    arguments = parser.parse_args()
    if arguments.what == "machine":
        machine()
    elif arguments.what == "mount":
        mount(arguments.files or 20_000)
    else:
        du(arguments.files or 1_000_000, upgrades=arguments.upgrade)


if __name__ == "__main__":
    main()
