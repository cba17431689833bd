"""A mount stays below its ceiling, and nothing fails."""

from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.faults.held import Held, needs_resend
from harness.machine.cgroup import limited
from harness.workloads import pressure

MIB = 1 << 20


@pytest.mark.release
@needs_resend
def test_readers_a_walk_and_a_writer_fit_a_cgroup_of_the_ceiling(fresh: Cluster):
    """With the lowest ceiling."""
    ceiling_mib, names, file_mib = 256, 30_000, 6
    with limited(ceiling_mib * MIB) as group:
        if group is None:
            pytest.skip("no cgroup can be made here")
        fresh.up()
        pressure.prepare(fresh.point, names, file_mib)
        with Held(fresh, options=f"holder,memory={ceiling_mib}MiB", program=group.program()) as held:
            pressure.press(held.point, names, file_mib)
            assert (group.kills, held.status.takeovers) == (0, 0)
    assert (fresh.point / "checkpoint").stat().st_size == 32 * file_mib * MIB


def test_a_ceiling_that_is_too_low_is_refused(tmp_path: Path):
    done = shoal("mount", "unix:/nowhere", tmp_path, "-o", "memory=100MiB")
    assert done.returncode
    assert "memory: expected 256MiB or more" in done.stderr
