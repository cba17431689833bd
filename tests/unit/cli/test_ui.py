"""The trends of the web page, and the bounds on what it asks of the leader."""

from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.metrics.registry import Registry
from shoalfs.cli.profile import job, verdict
from shoalfs.cli.ui import budget
from shoalfs.cli.ui.browsing import Browsing
from shoalfs.cli.ui.site import Access, Site
from shoalfs.cli.ui.trends import History, Point, Tasks
from shoalfs.fs.base.profile import Profile, Spent
from shoalfs.host.mountinfo import Mount
from shoalfs.mds import messages as m
from shoalfs.s3.http.head import Head
from shoalfs.transport.rpc import activity


def status(disks=1, groups=0, state=m.TargetState.UP, **repair):
    targets = tuple(m.Target(number, bytes(16), "n", "unix:/n", 1, state, 1000) for number in range(1, disks + 1))
    map_ = m.ClusterMap(bytes(16), 1, (), targets, tuple(m.PlacementGroup(n, 1, (1,)) for n in range(groups)))
    return m.MdsStatus(m.RaftStatus(1, 1, "", 1, 1, 1, ()), map_, (), (), 1, 0, 0, 0, 0, {}, m.RepairStatus(**repair))


def test_history_keeps_an_hour_and_forecasts_from_it():
    history = History()
    assert history.forecast(1, 500)["growth_bytes_per_s"] is None
    for at_s in range(0, 7_201, 100):
        history.add(Point(at_s), {1: 5 * max(at_s, 3_600), 2: 9_000 - at_s})
    assert history.columns()["at_s"] == list(range(3_600, 7_201, 100))
    assert (history.forecast(1, 500)["full_in_s"], history.forecast(2, 500)["full_in_s"]) == (100, None)
    history.add(Point(3_650), {})
    assert history.columns()["at_s"] == [3_600, 3_650], "the clock was set back"


def test_repair_counts_from_its_start_and_from_a_new_leader():
    tasks = Tasks()
    assert tasks.update(status(copied_bytes=500)) == []
    for copied, left, percent in ((525, 75, 25), (590, 10, 90), (0, 10, 0)):
        assert tasks.update(status(missing_chunks=1, copied_bytes=copied, missing_bytes=left))[0].percent == percent


def test_drain_counts_the_groups_that_have_left():
    tasks = Tasks()
    seen = [tasks.update(status(1, groups, m.TargetState.DRAINING)) for groups in (8, 2, 0)]
    assert [[task.percent for task in found] for found in seen] == [[0], [75], []]


@pytest.mark.parametrize(
    ("kind", "took_s", "cpu_s", "cause"),
    [("read", 0, 1, "idle"), ("read", 0.1, 0.1, "none"), ("read", 0.1, 2, "one-reader"), ("open", 2, 0, "metadata")],
)
def test_mount_is_judged_by_its_requests_or_its_load(kind, took_s, cpu_s, cause):
    profile = Profile(3.0, cpu_s, 0.0, {kind: Spent(9, took_s)}, 0, 0, {}, [])
    assert verdict.of_mount(Mount("", "/", "/mnt", "", ""), profile)["cause"] == cause


@pytest.mark.parametrize(("creates", "finding"), [(3_000, "creating files: 3,000"), (100, "looking up and listing")])
def test_lookups_before_creates_are_no_search(creates, finding):
    requests = {"lookup": Spent(3_000, 2.0), "create": Spent(creates, 0.1)}
    found = verdict.of_mount(Mount("", "/", "/mnt", "", ""), Profile(3.0, 1.0, 0.0, requests, 0, 0, {}, []))
    assert finding in found["finding"]
    assert ("Freeze" in found["advice"]) is (creates == 100)


async def test_owner_at_a_limit_is_shown_among_larger_ones():
    def owner(uid, size_bytes, quota=None):
        return m.AccountStatus(m.Account(m.AccountKind.USER, uid), m.Usage(size_bytes, 1, 0), quota)

    owners = (*(owner(70_000 + n, 9_000) for n in range(150)), owner(80_000, 5, m.Quota(m.Limits(size_bytes=5))))

    async def call(method, request):
        return SimpleNamespace(body=m.QuotaListing(owners, None))

    found = await Browsing(SimpleNamespace(leader=SimpleNamespace(call=call))).owners(m.AccountKind.USER)
    assert (found["rows"][0]["id"], found["rows"][0]["state"], found["count"]) == (80_000, "full", 151)


@pytest.mark.parametrize(("main_s", "lines"), [(2.7, 1), (1.5, 0)])
def test_profile_names_a_saturated_main_thread(main_s, lines):
    profile = Profile(3.0, 9.0, 0.0, {"write": Spent(9, 2.0)}, 0, 0, {}, [], main_s=main_s)
    report = verdict.report(verdict.Waits(3, 2, 1), {Mount("", "/", "/mnt", "", ""): profile})
    shown = job.lines(report | {"troubles": [], "exit_code": 0})
    assert sum("main thread of the mount /mnt ran 90 %" in line for line in shown) == lines
    assert sum("main thread" in line for line in shown) == lines


def test_waits_without_a_profile_are_not_called_harmless():
    assert verdict.report(verdict.Waits(10, 9, 1), {}, is_complete=False)["cause"] == "unknown"


def test_large_and_busy_leaders_are_asked_less():
    assert budget.POLLING_SHARE + budget.TIMING_SHARE + budget.BROWSING_SHARE < 0.01
    assert budget.interval_s(status()) == 2 < budget.interval_s(status(2_400)) / 2
    assert budget.timed_part(0) == 1 > 20 * budget.timed_part(10_000)


def test_server_stops_timing_when_its_watcher_pauses(monkeypatch):
    monkeypatch.setattr(activity, "REGISTRY", registry := Registry())
    for pauses in (False, True):
        activity.report("the watcher", (), pauses=pauses)
        assert registry.is_timing is not pauses


async def test_browsers_together_stay_within_the_allowance(autojump_clock):
    allowance = budget.Allowance()
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(allowance.take, 0.1)
    assert 10 / trio.current_time() == pytest.approx(budget.BROWSING_SHARE, rel=0.05)


async def test_many_browsers_share_one_question(autojump_clock):
    asked = []

    async def directory(path):
        asked.append(path)
        await trio.sleep(1)

    site = Site(
        Access("s", "http", ["h"]), SimpleNamespace(is_wanted=trio.Event()), SimpleNamespace(directory=directory)
    )
    request = Head("GET", "/s/api/directory", "/a%ff", {"host": "h"}, False, True, 0, None)
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(site.answer, request, None, "")
    assert asked == [b"/a\xff"]
