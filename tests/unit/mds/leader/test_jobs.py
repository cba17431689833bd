"""Names of jobs, their sums at the leader, and limits that several clients share, in virtual time."""

from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing

from harness.in_process.metadata import Metadata
from shoalfs.base.errors import BadMessage
from shoalfs.base.job_names import OTHERS, job_of
from shoalfs.fs.vfs.meters import Meters
from shoalfs.mds.leader.job_table import KEPT_S, JobTable
from shoalfs.mds.messages.grants import IdRange
from shoalfs.mds.messages.jobs import JOBS_MAX, LIMITS_MAX, Limit, Load, ReportLoad, Shares
from shoalfs.mds.model.access import job_users
from shoalfs.mds.ops.quota.set_limit import load_limits

POD = "0a1b2c3d-1111-4222-8333-444455556666"
SLICE = f"kubepods-burstable-pod{POD.replace('-', '_')}.slice/cri-containerd-ab12.scope"


@pytest.mark.parametrize(
    ("cgroup", "job"),
    [
        ("7:pids:/system.slice/slurmd.service\n6:freezer:/slurm/uid_5/job_42/step_batch", "slurm:42"),
        ("6:freezer:/slurm_gpu1/uid_5/job_42\n0::/", "slurm:42"),
        ("0::/system.slice/slurmstepd.scope/job_42/step_0/user/task_3", "slurm:42"),
        ("0::/system.slice/gpu1_slurmstepd.scope/s5K1KKYAYG5D00/step_0", "slurm:s5K1KKYAYG5D00"),
        (f"0::/kubepods.slice/{SLICE}/system.slice/slurmstepd.scope/job_42/step_0", "slurm:42"),
        (f"4:memory:/kubepods/burstable/pod{POD}/ab12", f"pod:{POD}"),
        (f"4:memory:/kubepods/pod{'a' * 32}/ab12", f"pod:{'a' * 32}"),
        (f"0::/kubepods.slice/kubepods-burstable.slice/{SLICE}", f"pod:{POD}"),
        (f"0::/../../pod{POD}/ab12", f"pod:{POD}"),
        ("0::/system.slice/slurmstepd.scope/system", "user:5"),
        ("0::/user.slice/job_42/podman.service/uid_5/job_<b>", "user:5"),
        ("", "user:5"),
    ],
)
def test_job_is_found_in_the_cgroup(cgroup, job):
    assert job_of(f"{cgroup}\n".encode(), 5) == job


def report(session, *names, serial=0):
    return ReportLoad(session, serial, f"client:m{session}", 2, dict.fromkeys(names, (5, Load(calls=10))), {})


def test_machines_add_up_and_a_retry_counts_once():
    table = JobTable()
    for session in (1, 2, 2):
        table.add(report(session, "slurm:1"), 0)
    assert [(one.machines, one.per_s.calls, one.total.calls) for one in table.jobs(1)] == [(2, 10, 20)]
    assert [(one.machines, one.per_s.calls, one.total.calls) for one in table.jobs(60)] == [(0, 0, 20)]
    assert not table.jobs(KEPT_S + 1)


def test_labels_are_bounded_and_plain():
    table = JobTable()
    table.add(report(1, 'user:"}\n', "pod:" + "x" * 65), 0)
    assert [one.name for one in table.jobs(0)] == [OTHERS]
    table.add(report(2, *(f"slurm:{number}" for number in range(2 * JOBS_MAX))), 0)
    assert len(table.jobs(0)) == JOBS_MAX
    assert sum(one.total.calls for one in table.jobs(0)) == 10 * (2 + 2 * JOBS_MAX)
    table.add(report(3, "user:7"), 10)
    assert table.jobs(10)[-1].name == "user:7", "it takes the place of an idle one"


@pytest.mark.parametrize("name", ["slurm:1", "all:0", "client:host"])
@pytest.mark.parametrize("clients", [[(1, 0.002)], [(1, 0.002), (8, 0.002), (1, 0.2)], [(2, 0.02)] * 20])
def test_clients_together_keep_to_a_limit(name, clients):
    """Each client has a number of tasks, and the time of a call."""
    table, limits, done = JobTable(), [Limit(name, 0, 100)], [0] * len(clients)

    async def read(method, request):
        table.add(msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=ReportLoad), trio.current_time())
        return SimpleNamespace(body=table.shares(tuple(limits), trio.current_time()))

    async def work(meter, number, took_s):
        while True:
            await meter.use(changes=1)
            await trio.sleep(took_s)
            done[number] += 1

    async def rate(after_s, for_s):
        await trio.sleep(after_s)
        before = sum(done)
        await trio.sleep(for_s)
        return (sum(done) - before) / for_s

    async def main():
        async with trio.open_nursery() as nursery:
            for number, (tasks, took_s) in enumerate(clients):
                meters = Meters(SimpleNamespace(session=number, read=read), f"host:{number}")
                nursery.start_soon(meters.run)
                for _ in range(tasks):
                    nursery.start_soon(work, meters.of("slurm:1", 0), number, took_s)
            assert await rate(3, 5) == pytest.approx(100, rel=0.1)
            assert table.held_back(limits, trio.current_time()) == (name,)
            limits.clear()
            assert await rate(1.2, 0.1) > 400
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_limits_are_merged_checked_and_bounded():
    fs = Metadata()
    for request in (
        Limit("user:0", 1 << 20),
        Limit("user:0", None, 5),
        Limit("user:1", 0, 1),
        Limit("user:1", None, 0),
    ):
        fs.do(request, session=0)
    for bad in (Limit("alice", 0, 1), Limit("user:1", 5), Limit("user:1", 0, -1), Limit("user:1\n", 0, 1)):
        with pytest.raises(BadMessage):
            fs.do(bad, session=0)
    with fs.store.read() as txn:
        assert load_limits(txn) == (Limit("user:0", 1 << 20, 5),)
    for number in range(LIMITS_MAX):
        fs.do(Limit(f"user:{number}", 0, 1), session=0)
    with pytest.raises(BadMessage, match="limits already"):
        fs.do(Limit("slurm:1", 0, 1), session=0)


def test_mapped_users_are_shown_and_limited_by_their_stored_ids():
    ranges, table, load = (IdRange(1_000, 1_999, 51_000),), JobTable(), Load(changes=1)
    jobs = {"user:1000": (1_000, load), "slurm:1000": (1_001, load), "user:0": (0, load)}
    table.add(job_users.stored_report(ranges, ReportLoad(1, 0, "client:a", 1, jobs, {"all:1001": (0, 1)})), 0)
    shown = {one.name: (one.uid, one.is_held_back) for one in table.jobs(0)}
    assert shown == {"user:51000": (51_000, False), "slurm:1000": (51_001, True), "user:0": (0, False)}
    rates = {name: (0, rate) for rate, name in enumerate(["all:51001", "user:1000", "user:0", "slurm:51000"])}
    local = job_users.shown_shares(ranges, Shares(rates, 1)).rates
    assert local == {"all:1001": (0, 0), "user:0": (0, 2), "slurm:51000": (0, 3)}
