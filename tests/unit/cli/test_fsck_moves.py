"""`shoal fsck` while a group moves from target 1 to target 2."""

from types import SimpleNamespace

import pytest

from shoalfs.base.errors import ChunkMissing, TargetDown
from shoalfs.base.ids import chunk_id
from shoalfs.chunkserver.client.messages import VerifiedChunk
from shoalfs.cli.commands import fsck
from shoalfs.mds import messages as m

HASH = b"h" * 16
PAGE = m.NamespaceChecked(True, 1, (), ((5, m.Extent(0, 100, chunk_id(1, 10), 0, 100, HASH)),))


def cluster_map(epoch, targets, members, leaving=()):
    known = tuple(m.Target(number, b"", "n", "unused", 1, m.TargetState.UP, 0) for number in targets)
    return m.ClusterMap(b"", epoch, (), known, (m.PlacementGroup(1, 1, members, leaving),) if members else ())


NO_GROUP, BEFORE, DURING = cluster_map(1, [1], ()), cluster_map(2, [1], (1,)), cluster_map(3, [1, 2], (2,), (1,))
AFTER, REMOVED = cluster_map(4, [1, 2], (2,)), cluster_map(5, [2], (2,))


@pytest.mark.parametrize(
    ("at_start", "now", "holder", "kinds"),
    [
        (DURING, DURING, 1, []),
        (BEFORE, DURING, 2, []),
        (BEFORE, AFTER, 2, []),
        (BEFORE, REMOVED, 2, []),
        (NO_GROUP, BEFORE, 1, []),
        (BEFORE, AFTER, None, ["lost-chunk"]),
        (BEFORE, REMOVED, None, ["lost-chunk"]),
    ],
)
async def test_move_is_no_finding_and_hides_no_loss(at_start, now, holder, kinds):
    async def leader(method, request):
        return SimpleNamespace(body=now if method is m.GET_MAP else SimpleNamespace(classes=[m.ChunkClass.LINKED]))

    async def chunkserver(address, method, request, timeout_ms):
        if all(target.id != request.target for target in now.targets):
            raise TargetDown("no such target")
        answer = VerifiedChunk(0, 100, HASH) if request.target == holder else VerifiedChunk(ChunkMissing.code)
        return SimpleNamespace(body=SimpleNamespace(chunks=[answer]))

    operator = SimpleNamespace(leader=SimpleNamespace(call=leader), network=SimpleNamespace(call=chunkserver))
    report = fsck.Report()
    await fsck._check_page(operator, fsck._Targets(operator, at_start, report), PAGE, report, deep=False)
    assert [found.kind for found in report.findings] == kinds
