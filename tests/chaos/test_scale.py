"""The stages of `bench scale`, small: three real nodes, 96 invented disks, 20 mounts. Each stage must end with
a whole cluster and all sessions (harness/scale/story.py)."""

import tempfile
from pathlib import Path

import pytest

from harness.scale.day import Day
from harness.scale.story import Size, run_stages

TERMS_OF_THE_STORY = 3  # founding, the power cut, the failover
TERMS_OF_A_BUSY_MACHINE = 12


@pytest.mark.release
async def test_growing_cluster_settles_after_each_event_and_keeps_its_leader():
    with tempfile.TemporaryDirectory() as directory:  # short, for the sockets in it
        stages = await run_stages(
            Path(directory), Size(servers=8, mounts=20, files=5_000, racks=8, rest_s=1, patience_s=180)
        )
    assert sum(stage.terms for stage in stages) <= TERMS_OF_THE_STORY + TERMS_OF_A_BUSY_MACHINE, stages


@pytest.mark.release
async def test_day_of_a_job_frees_its_chunks_and_leaves_fsck_nothing():
    size = Size(servers=3, mounts=2, files=5, nodes=1, ranks=2, patience_s=180, skipped=("rest", "dead_server"))
    with tempfile.TemporaryDirectory() as directory:
        stages = await run_stages(Path(directory), size, kind=Day)
    assert [stage.name for stage in stages if stage.waits_s][-2:] == ["dump", "fsck"]
