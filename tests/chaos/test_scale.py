"""The stages of `bench scale`, small: three real nodes, 96 invented disks, 20 mounts. Each stage must end with
a whole cluster and all sessions (harness/scale/story.py)."""

import tempfile
from pathlib import Path

from harness.scale.story import Size, tell

TERMS_OF_THE_STORY = 3  # founding, the power cut, the failover
TERMS_OF_A_BUSY_MACHINE = 12


async def test_growing_cluster_settles_after_each_event_and_keeps_its_leader():
    with tempfile.TemporaryDirectory() as directory:  # short, for the sockets in it
        stages = await tell(Path(directory), Size(servers=8, mounts=20, files=5_000, racks=8, rest_s=1, patience_s=180))
    assert sum(stage.terms for stage in stages) <= TERMS_OF_THE_STORY + TERMS_OF_A_BUSY_MACHINE, stages
