"""`shoal bench` on two mounts of one cluster, and the attributes that it reads."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.cluster import Cluster, require_fuse, shoal
from harness.users import run_as
from shoalfs.base.limits import MIB


@pytest.fixture(scope="module")
def own():
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        yield cluster


@pytest.mark.release
def test_two_mounts_meet_and_report_the_shares_of_the_servers(own):
    options = ["--machines", "2", "--processes", "2", "--seconds", "0.1", "--size", "8MiB", "--json"]
    (own.point / "bench").mkdir()
    with ThreadPoolExecutor(2) as threads:
        ends = [*threads.map(lambda point: shoal("bench", point / "bench", *options), (own.point, own.mount("other")))]
    assert ([done.returncode for done in ends], os.listdir(own.point / "bench")) == ([0, 0], []), ends
    rows = {row["name"]: row for row in json.loads("".join(done.stdout for done in ends))["workloads"]}
    assert [one["stored_percent"] for one in rows["checkpoint_save"]["servers"]] == [50, 50]
    assert rows["checkpoint_load"]["fetched_percent"] > 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_any_user_learns_which_servers_store_a_file(own):
    for name, size_bytes in (("large", 5 * MIB), ("inline", 10)):
        (own.point / name).write_bytes(os.urandom(size_bytes))

    def stored(name):
        return [*run_as(lambda: json.loads(os.getxattr(own.point / name, "system.shoal.servers"))).values()]

    assert (stored("large"), stored("inline"), stored(".")) == ([5 * MIB] * 2, [0, 0], [0, 0])
