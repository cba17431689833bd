"""The mirror of a data set goes on where it cannot record its lag."""

import pytest

from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import NotAllowed, UnknownMethod
from shoalfs.base.versions import MIRRORS
from shoalfs.datasets.catalog import Reference
from shoalfs.datasets.lag import LagRecords, Site
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.mds.leader.mirror_service import MirrorService
from shoalfs.mds.model import store_format


@pytest.mark.parametrize("refusal", [UnknownMethod, NotAllowed, None])
async def test_site_that_refuses_causes_one_warning(tmp_path, monkeypatch, refusal):
    async def refuse(*_):
        raise refusal("no")

    if refusal is None:  # its upgrade is not finished
        monkeypatch.setattr(store_format, "NEWEST_VERSION", MIRRORS.version - 1)
    else:
        monkeypatch.setattr(MirrorService, "_list", refuse)
        monkeypatch.setattr(MirrorService, "_set", refuse)
    async with world(tmp_path) as cluster:
        sites, warnings = [Site(Cluster((MDS,), b"", cluster.carriers), name) for name in ("east", "west")], []
        records = LagRecords(*sites, Reference.parse("set:v1"), 60, 0, warnings.append)
        await records.note()
        await records.note(1, "")
    assert sorted(text.split()[3] for text in warnings) == ["east", "west"]
