"""What a mirror's pass costs: the share of a slow link that it fills, and its time in a small and in a large tree.

`link` needs root. Two clusters and a copier run in network namespaces, with 100 ms of round trip and 200 Mbit/s between
the first site and the others. A share counts the bytes of files, from the start of a first pass to its end. Processor
time is that of the first site, the copier and the second site.

`tree` runs both clusters in this process. It fills them with equal trees, in place of a first pass. Each pass then
brings 100 changed files, one in each of 100 directories.
"""

import argparse
import logging
import os
import random
import re
import stat
import statistics
import subprocess
import sys
import time
from contextlib import AsyncExitStack, closing
from itertools import batched, count
from pathlib import Path
from tempfile import TemporaryDirectory

import trio
from msgspec.structs import replace

from harness.in_process.mirrored_sites import End, Passes, mirror, two_sites
from harness.machine.hosts import Hosts, run
from harness.machine.machines import Machine, boot
from shoalfs.client.connect import find_cluster
from shoalfs.client.errors import do_each
from shoalfs.mds import messages as m
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.mds.messages.mirrors import Role
from shoalfs.mds.model import dentry
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mirrors import passes
from shoalfs.mirrors.site import Address, connected, opened
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.copier import batches
from shoalfs.transfer.entries import SMALL_BYTES, Entry

MBIT = 200
ROUND_TRIP_MS = 100
FILES_PER_DIRECTORY = 100
CHANGED = 100


async def timed_pass(source: Address, target: Address) -> tuple[float, int]:
    """Its time without that of connecting, and the bytes that it has sent."""
    seen = Passes()
    await passes.create_copy(source, target)
    async with opened(target, is_copy=True) as to, opened(source, is_copy=False) as of:
        began_s = time.monotonic()
        await passes.run_pass(of, to, seen.settings)
        return time.monotonic() - began_s, seen.sent_bytes


# --- the link ---------------------------------------------------------------------------------------------------------


def address(cluster: str, size_bytes: int) -> Address:
    return Address(find_cluster(cluster, "", None, None)[0], cluster, f"/{size_bytes}")


async def fill(size_bytes: int, total_bytes: int) -> None:
    source = address("east", size_bytes)
    async with connected(source.cluster) as client:
        for some in batched(range(max(1, total_bytes // size_bytes)), FILES_PER_DIRECTORY, strict=False):
            await client.makedirs(directory := f"{source.path}/{some[0]}")
            if size_bytes > SMALL_BYTES:
                for one in some:
                    await client.write(f"{directory}/{one}", os.urandom(size_bytes))
                continue
            files = [Entry(b"%d" % one, stat.S_IFREG | 0o644, size_bytes, data=os.urandom(size_bytes)) for one in some]
            for batch in batches([(one, None) for one in files]):  # which is quicker than write_many
                await ClusterTree(client, directory).put_small([one for one, _ in batch], set())


async def send(size_bytes: int) -> None:
    began_s = time.process_time()
    print(*await timed_pass(address("east", size_bytes), address("west", size_bytes)), time.process_time() - began_s)


def run_at(machine: Machine, call: str) -> list[float]:
    code = f"import trio; from bench.second_site import *; trio.run({call})"
    done = subprocess.run(machine.shell(f"{sys.executable} -c '{code}'"), stdout=subprocess.PIPE, check=True)
    return [*map(float, done.stdout.split())]


def processor_s(machine: Machine) -> float:
    pids = map(int, run("ip", "netns", "pids", machine.host.netns).stdout.split())
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the clock that clock_getcpuclockid(3) gives


def move_away(hosts: Hosts, machine: Machine) -> None:
    near, far, port = hosts.client.netns, machine.host.netns, f"to-{machine.host.number}"
    run("ip", "-n", near, "link", "del", port)
    line = Path(__file__).parent / "peers/delay_line.py"
    run("nsenter", f"--net=/run/netns/{near}", sys.executable, line, port, "far", ROUND_TRIP_MS / 2)
    run("ip", "-n", near, "link", "set", "far", "netns", far, "name", "eth0")
    run("ip", "-n", near, "link", "set", port, "master", "bridge", "up")
    run("ip", "-n", far, "addr", "add", f"{machine.host.address}/24", "dev", "eth0")
    run("ip", "-n", far, "link", "set", "eth0", "up")
    for namespace, device in ((far, "eth0"), (near, port)):
        rule = f"root tbf rate {MBIT}mbit burst 128kb limit 4mb"
        run("tc", "-n", namespace, "qdisc", "replace", "dev", device, *rule.split())


def link(sizes_kb: list[int], total_mb: int) -> None:
    with closing(Hosts(3, disk_mib=1024 + 2 * total_mb * len(sizes_kb))) as hosts:
        east, west, relay = boot(hosts, "east1", "west1", "relay")
        move_away(hosts, east)
        for machine, name in ((east, "east"), (west, "west")):
            machine.run(f"shoal cluster init --cluster {name} --replicas 1 --disk /srv/disk1")
            token = re.findall(r"shoal1-\S+", machine.run("shoal cluster token create operator"))[0]
            relay.run(f"shoal cluster join {token}")
        print(f"{'file KB':>8}{'files':>8}{'s':>7}{'share':>7}   processor s")
        for size_kb in sizes_kb:
            run_at(east, f"fill, {1000 * size_kb}, {min(total_mb * 10**6, size_kb * 20 * 10**6)}")
            before_s = processor_s(east), processor_s(west)
            took_s, sent_bytes, copier_s = run_at(relay, f"send, {1000 * size_kb}")
            used = f"{processor_s(east) - before_s[0]:.1f} + {copier_s:.1f} + {processor_s(west) - before_s[1]:.1f}"
            share = 8 * sent_bytes / took_s / MBIT / 1e6
            print(f"{size_kb:8}{sent_bytes / size_kb / 1000:8.0f}{took_s:7.1f}{share:7.2f}   {used}", flush=True)


# --- the tree ---------------------------------------------------------------------------------------------------------


async def fill_directly(end: End, files: int) -> None:
    """Empty files, as rows of the stopped leader's store. They count in no usage."""
    client, top = end.client, (await end.client.stat("/top")).ino
    names = (b"%d" % number for number in range(files // FILES_PER_DIRECTORY))
    made = await do_each(lambda name: client.shared.vfs.mkdir(client.user, top, name, 0o755), names, 128)
    await end.cluster.stop_mds()
    with closing(LmdbStore.open(f"{end.cluster.mds_options.table.data_dir}/store")) as store:
        for some in batched(made, 500, strict=False):
            with store.write() as txn:
                counters = inodes.load_counters(txn)
                numbers = count(counters.next_ino)
                for above in (inodes.load(txn, one.ino) for one in some):
                    file = m.new_inode(above, ino=0, mode=stat.S_IFREG | 0o644, uid=0, gid=0, now_ns=0, pool=above.pool)
                    for at in range(FILES_PER_DIRECTORY):
                        file = replace(file, ino=next(numbers))
                        records.INODE.store(txn, keys.inode(file.ino), file)
                        dentry.put_rows(txn, above, b"%d" % at, file, above.next_cookie + at)
                    cookie = above.next_cookie + FILES_PER_DIRECTORY
                    inodes.store(txn, replace(above, size_bytes=FILES_PER_DIRECTORY, next_cookie=cookie))
                added = (next_ino := next(numbers)) - counters.next_ino
                inodes.store_counters(txn, replace(counters, next_ino=next_ino, inodes=counters.inodes + added))
            await trio.sleep(0.05)  # for the heartbeats of the other clusters
    await end.cluster.start_mds()
    client.shared.metadata.drop_everything()


async def mirror_directly(east: End, west: End, files: int) -> None:
    """The copy is made writable for that, and its present state is declared to be the last whole moment."""
    await mirror(east, west)
    for end, role in ((east, Role.SOURCE), (west, Role.COPY)):
        mirrors = MirrorClient(end.leader)
        (record,) = (await mirrors.all()).mirrors
        record = await mirrors.set(replace(record, role=Role.SOURCE, whole="filled"))
        await fill_directly(end, files)
        async with opened(end.address, is_copy=role is Role.COPY) as site:
            await site.take(record.id, "filled")
            await mirrors.set(replace(record, role=role, term=1, writer=site.client.shared.session.session))


async def tree(counts: list[int], turns: int, directory: Path) -> None:
    """The first turn does not count: it enters the changed directories into the index, as a first pass does."""
    chance, sites, took_s = random.Random(1), {}, {files: list[float]() for files in counts}
    async with AsyncExitStack() as stack:
        for files in counts:
            (directory / str(files)).mkdir()
            east, west = await stack.enter_async_context(two_sites(directory / str(files)))
            await mirror_directly(east, west, files)
            sites[files] = east, west, chance.sample(range(files // FILES_PER_DIRECTORY), CHANGED)
        for _ in range(1 + turns):
            for files, (east, west, directories) in sites.items():
                paths = [f"/top/{one}/{chance.randrange(FILES_PER_DIRECTORY)}" for one in directories]
                assert not any(await east.client.write_many((path, chance.randbytes(100)) for path in paths))
                spent_s, sent_bytes = await timed_pass(east.address, west.address)
                assert sent_bytes == 100 * CHANGED
                took_s[files].append(spent_s)
    print(f"{'files':>8}{'median s':>10}{'ratio':>7}   all")
    for files, (_, *all_s) in took_s.items():
        ratio = statistics.median(all_s) / statistics.median(took_s[counts[0]][1:])
        print(f"{files:8}{statistics.median(all_s):10.2f}{ratio:7.2f}  ", *(f"{one:.2f}" for one in all_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("only", nargs="?", choices=("link", "tree"))
    parser.add_argument("--sizes", type=int, nargs="+", default=[100_000, 100, 4], metavar="KB", help="of the files")
    parser.add_argument("--total", type=int, default=700, metavar="MB", help="of each size; at most 20,000 files")
    parser.add_argument("--files", type=int, nargs="+", default=[10_000, 1_000_000], help="in the trees")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    if min(options.files) < CHANGED * FILES_PER_DIRECTORY:
        parser.error(f"a tree has at least {CHANGED * FILES_PER_DIRECTORY} files")
    if options.only != "tree":
        link(options.sizes, options.total)
    if options.only != "link":
        logging.disable(logging.WARNING)  # of clients whose leader is stopped to be filled
        with TemporaryDirectory(dir="/var/tmp") as directory:
            trio.run(tree, options.files, options.turns, Path(directory))


if __name__ == "__main__":
    main()
