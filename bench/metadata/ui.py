"""What `shoal ui` costs the leader's thread: a real metadata node, invented chunkservers and mounts.

The cost is far below the noise of the leader's other work. So the requests are sent many times in a row, and all that
the leader does meanwhile is set against the pace that cli/ui/budget.py allows. The figures are upper bounds.
"""

import argparse
import resource
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from harness.scale.peers import DISKS_PER_SERVER
from harness.scale.story import Size, Story
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.method import Nothing
from shoalfs.cli.ui import budget
from shoalfs.host.connection import Reach, connect
from shoalfs.mds.messages import CHUNKSERVER, STATUS
from shoalfs.mds.messages.backups import GET_BACKUP
from shoalfs.mds.messages.insight import LIST_CONTENDED, LIST_HOLDUPS, LIST_USAGE, USAGES_LISTED_MAX, ListUsage
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link_status import ACTIVITY
from shoalfs.transport.wire.session import Hello


async def cost_s(node, work, times: int) -> float:
    await node.measured()
    for _ in range(times):
        await work()
    return (await node.measured())["busy_s"] / times


async def poll(leader) -> None:
    """The requests of cli/ui/watch.py, without decoding the replies."""
    for method in (STATUS, GET_BACKUP, ACTIVITY, LIST_HOLDUPS, LIST_CONTENDED):
        await leader.call(replace(method, reply=Nothing), method.request())


async def measure(story: Story) -> None:
    node, interval_s = story.nodes[1], budget.interval_s(story.status)
    poll_s = await cost_s(node, partial(poll, story.leader), 50)
    print(f"a poll: {1000 * poll_s:.1f} ms every {interval_s:.0f} s: {100 * poll_s / interval_s:.2f} %")
    page_s = await cost_s(node, partial(story.leader.call, LIST_USAGE, ListUsage(ROOT_INODE)), 300)
    share = budget.BROWSING_SHARE * page_s / (budget.REQUEST_S + USAGES_LISTED_MAX * budget.ENTRY_S)
    print(f"{USAGES_LISTED_MAX} entries: {1000 * page_s:.1f} ms; browsing without a pause: {100 * share:.2f} %")


async def run(directory: Path, size: Size) -> None:
    reach = Reach((f"unix:{directory}/1.sock",))
    async with connect(reach) as operator, trio.open_nursery() as nursery:
        story = Story(directory, size, nursery, operator.network)
        for server in story.servers:
            address, hello = f"unix:{directory}/{server.node}", Hello(role=CHUNKSERVER, name=server.node)
            server.address = await nursery.start(serve, reach.carriers(), address, Service(), hello)
        try:
            await story.power_cut()
            await story.mounting()
            print(f"{len(story.status.map.targets)} disks, {len(story.status.map.groups)} groups, {size.mounts} mounts")
            await measure(story)
        finally:
            await story.nodes[1].kill()
        nursery.cancel_scope.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--servers", type=int, default=200, help=f"of {DISKS_PER_SERVER} disks each; at least 3")
    parser.add_argument("--mounts", type=int, default=1_000)
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory() as directory:
        trio.run(run, Path(directory), Size(options.servers, options.mounts, 1_000, nodes=1, skipped=("founding",)))


if __name__ == "__main__":
    main()
