"""The page of `shoal ui` in Chromium, on a real cluster."""

import ctypes
import fcntl
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

import pytest
from playwright.sync_api import Page, expect

from harness.browser import chromium
from harness.cluster import PATIENT, Cluster, require_fuse
from harness.daemons.scraping import own_host, value
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import boot
from harness.waits import sync
from shoalfs.base.cgroups import own_job
from shoalfs.base.limits import MIB
from shoalfs.host.connection import ClusterChoice, call
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.mds.messages.mirrors import Mirror, Role

SCRIPT = "<img src=x onerror=alert(1)><script>alert(`2`)"
SHOAL = f"{sys.executable} -m shoalfs"
RED = "rgb(204, 41, 54)"

expect.set_options(timeout=90_000)


@contextmanager
def opened(*options: str) -> Iterator[tuple[Cluster, Page]]:
    """No script may fail or open a dialog, and nothing is loaded from elsewhere."""
    require_fuse()
    with Cluster(*options) as cluster, chromium() as browser:
        cluster.up()
        page, address, faults = browser.new_page(), cluster.page(), []
        page.set_default_timeout(90_000)
        page.on("pageerror", lambda error: faults.append(error))
        page.on("dialog", lambda dialog: (faults.append(dialog.message), dialog.dismiss()))
        page.on("request", lambda request: request.url.startswith(address) or faults.append(request.url))
        page.goto(address)
        expect(page.locator("h1")).to_have_text("At risk")
        yield cluster, page
        assert not faults


def set_on_leader(cluster: Cluster, **keys: int) -> None:
    path = cluster.state / "conf/mds-1.toml"
    kept = "".join(line for line in path.read_text().splitlines(keepends=True) if not line.startswith(tuple(keys)))
    path.write_text(kept.replace("[mds]\n", "[mds]\n" + "".join(f"{key} = {value}\n" for key, value in keys.items())))
    os.kill(cluster.records()[0].process.pid, signal.SIGHUP)


@pytest.mark.release
def test_failures_turn_the_page_red_and_repair_shows_progress():
    with opened("--nodes", "3") as (cluster, page):
        for number in range(200):
            (cluster.point / str(number)).write_bytes(bytes(MIB // 2))
        sync(cluster.point)
        set_on_leader(cluster, target_out_ms=3_000, repair_bytes_per_s=MIB)
        cluster.kill(max(cluster.status()["targets"], key=lambda target: target["chunks"] or 0)["node"])
        expect(page.locator("h1")).to_have_text("Degraded")
        expect(page.locator("h1")).to_have_css("color", RED)
        repair = page.get_by_role("progressbar", name="Repairing missing copies")
        expect(repair).to_have_attribute("aria-valuenow", re.compile(r"^[1-9]\d?$"))
        expect(page.locator(".plot canvas")).to_have_count(3)
        page.keyboard.press("2")
        page.get_by_role("button", name="In trouble").press("Enter")
        expect(page.locator(".server")).to_have_count(1)
        cluster.kill("mds")
        expect(page.get_by_role("alert")).to_contain_text(re.compile(r"The cluster has not answered since \d\d:\d\d"))
        cluster.kill("ui")
        expect(page.get_by_role("alert")).to_contain_text("The server of this page has not answered since")


@pytest.mark.release
def test_late_mirror_turns_the_page_red_and_has_a_metric():
    with opened("--metrics", f"{own_host()}:9760") as (cluster, page):
        moment_ns = time.time_ns() - 3 * 3600 * 10**9
        record = Mirror("id", Role.SOURCE, 1, b"/runs", "west", b"/runs", 60, moment_ns=moment_ns,
                        left_out=(b"hf",), left_out_count=1, failure=SCRIPT)  # fmt: skip
        call(ClusterChoice(state=str(cluster.state)).locate(), lambda one: MirrorClient(one.leader).set(record))
        expect(page.locator("h1")).to_have_text("Degraded")
        card = page.locator(".card", has=page.get_by_role("heading", name="Mirrors"))
        expect(card).to_contain_text("/runs to west:/runs: late, 3 h behind; without the caches hf")
        assert value(f"{own_host()}:9760", "shoal_mirror_late", mirror="id", role="source", peer="west") == 1


@pytest.mark.release
def test_a_loss_is_shown_and_marks_its_client_until_it_is_acknowledged():
    with opened() as (cluster, page):
        point = cluster.mount("losing", "", (PATIENT,))
        (point / "part").write_bytes(bytes(40_000))
        (session,) = (one for one in cluster.status()["sessions"] if one["client"].endswith("losing"))
        cluster.run("session", "evict", session["id"], "--state", cluster.state)
        expect(page.locator(".hero > p", has_text="has lost 1 changes")).to_be_visible()
        page.keyboard.press("3")
        marks = page.get_by_role("row").filter(has_text="losing").locator(".pill")
        expect(marks).to_have_text(["loss", "fenced"])
        cluster.run("acknowledge", point)
        expect(marks).to_have_count(0)
        cluster.umount("losing", may_have_lost=True)


@pytest.mark.release
def test_space_shows_soft_limits_the_age_of_its_figures_and_a_way_up():
    with opened() as (cluster, page):
        (directory := cluster.point / "team/run").mkdir(parents=True)
        (directory / "file").write_bytes(bytes(10 * MIB))
        sync(directory / "file")
        cluster.run("quota", "set", directory.parent, "--size", "1GiB", "--soft", "5MiB", "--grace", "1h")
        (deep := cluster.point / "a/b/c d").mkdir(parents=True)
        (deep / "only").touch()
        sync(deep / "only")
        cluster.run("quota", "set", deep, "--files", "1")
        page.keyboard.press("4")
        fullest = page.locator("section", has_text="Quotas of directories").locator("tbody tr")
        expect(fullest).to_contain_text([re.compile("^/a/b/c d.*, full"), re.compile("^/team")])
        expect(fullest.first.get_by_role("link")).to_have_attribute("href", "#space/a/b/c%20d")
        row = page.get_by_role("row").filter(has_text="team/")
        expect(row).to_contain_text(re.compile(r"200 % of 5 MiB, gracesoft 5 MiBhard 1 GiBgrace ends \d"))
        expect(page.locator(".age").first).to_contain_text(re.compile(r"As of \d\d:\d\d:\d\d, .* every 30 s"))
        page.goto(f"{cluster.page()}#space/team/removed")
        expect(page.get_by_text("/team/removed does not exist")).to_be_visible()
        page.get_by_role("link", name="Go up").press("Enter")
        expect(page.get_by_role("link", name="run/")).to_be_visible()

        (server,) = (record.process.pid for record in cluster.records() if record.kind == "ui")
        os.kill(server, signal.SIGSTOP)
        try:
            expect(page.get_by_role("alert")).to_contain_text("It is slow or hangs")
        finally:
            os.kill(server, signal.SIGCONT)
        expect(page).to_have_title("at risk · shoalfs")


@pytest.mark.release
def test_advice_fits_a_job_that_creates_files_and_a_server_that_is_down():
    with opened() as (cluster, page):
        page.keyboard.press("3")
        expect(page.locator(".verdict")).to_contain_text("No request reached this mount")
        busy = cluster.mount("working")
        loop = 'cd "$0"; for n in $(seq 100000); do echo $n >$n; done'
        with subprocess.Popen(["sh", "-c", loop, busy]) as job:
            try:
                expect(page.locator(".verdict")).to_contain_text("The limit was creating files")
            finally:
                job.kill()
        cluster.umount("working")

        page.keyboard.press("1")
        cluster.kill(cluster.status()["targets"][0]["node"])
        expect(page.locator(".hero")).to_contain_text(re.compile(r"All files can still be read\. .* s\. Start its"))
        cluster.run(*shlex.split(page.locator(".hero > p > code").inner_text())[1:])
        expect(page.locator("h1")).to_have_text("At risk")


@pytest.mark.release
def test_verdict_is_for_the_busiest_mount_until_a_row_is_clicked():
    with opened() as (cluster, page):
        loop = 'cd "$0"; for n in $(seq 100000); do echo $n >$$.$n; $1; done'
        page.keyboard.press("3")
        chosen, busy = page.locator('tr[aria-current="true"]'), cluster.mount("working")
        with ExitStack() as jobs:
            for point, pause in ((cluster.point, "sleep 1"), (busy, "true")):
                jobs.callback(jobs.enter_context(subprocess.Popen(["sh", "-c", loop, point, pause])).kill)
                expect(chosen).to_contain_text(str(point))
                expect(chosen.locator("td").nth(2)).not_to_have_text("0 B/s")
            page.locator("tr.choosable", has_text=str(cluster.point)).locator("td").last.click()
            expect(chosen).to_contain_text(str(cluster.point))


@pytest.mark.release
def test_outage_keeps_its_beginning_when_the_server_of_the_page_restarts():
    with opened() as (cluster, page):
        cluster.kill("mds")
        alert = page.get_by_role("alert")
        expect(alert).to_contain_text(f"Next: shoal raft status --state {cluster.state}")
        since = re.search(r"The cluster has not answered since [\d:]+", alert.inner_text())[0]
        cluster.kill("ui")
        expect(alert).to_contain_text("The server of this page")
        options = "--state", cluster.state, "--address-file", cluster.state / "run/ui.address"
        with subprocess.Popen([*SHOAL.split(), "ui", *options]) as server:
            try:
                expect(alert).to_contain_text("has not watched all the time")
                page.reload()
                expect(alert).to_contain_text(since)
            finally:
                server.terminate()


@pytest.mark.release
def test_outage_keeps_the_figures_and_reaches_a_hidden_tab():
    with opened() as (cluster, page):
        (cluster.point / "kept").mkdir()
        sync(cluster.point)
        cluster.mount("dying")
        os.kill(frozen := cluster.process_at(cluster.root / "dying").pid, signal.SIGSTOP)
        try:
            page.keyboard.press("3")
            expect(page.get_by_role("row").filter(has_text="dying").locator(".pill")).to_have_text("silent")
        finally:
            os.kill(frozen, signal.SIGCONT)
        cluster.umount("dying")
        page.keyboard.press("4")
        expect(page.get_by_role("link", name="kept/")).to_be_visible()
        page.evaluate("Object.defineProperty(document, 'hidden', {value: true, configurable: true})")
        cluster.kill("mds")
        expect(page).to_have_title("no answer · shoalfs")
        page.evaluate("delete document.hidden; dispatchEvent(new Event('visibilitychange'))")
        expect(page.locator(".age .failed").first).to_be_visible()
        expect(page.get_by_role("link", name="kept/")).to_be_visible()


@contextmanager
def in_network_of(pid: int) -> Iterator[None]:
    """For this thread, and the processes that it starts."""
    setns = ctypes.CDLL(None).setns
    with open("/proc/thread-self/ns/net") as own, open(f"/proc/{pid}/ns/net") as other:
        assert setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert setns(own.fileno(), 0) == 0


@pytest.mark.release
def test_cluster_of_three_machines_is_healthy_until_one_stops():
    require_hosts()
    with closing(Hosts(3, disk_mib=2048)) as hosts:
        first, *others = boot(hosts, "a", "b", "c")
        for machine, command in zip(others, ("init --disk /srv/disk1", "add-metadata"), strict=True):
            machine.run(f"{first.run(f'shoal cluster {command}')} --disk /srv/disk1")
        with subprocess.Popen(first.shell(f"exec {SHOAL} ui"), stdout=subprocess.PIPE, text=True) as server:
            try:
                with in_network_of(first.pid), chromium() as browser:
                    (page := browser.new_page()).goto(server.stdout.readline().strip())
                    expect(page.locator("h1")).to_have_text("Healthy")
                    expect(page.locator(".hero")).to_have_text(re.compile("All servers are up, and all copies are"))
                    expect(page.locator(".figures")).to_contain_text("3 of 3on 3 servers")
                    page.keyboard.press("2")
                    nodes = page.locator("section", has_text="Metadata nodes")
                    expect(nodes.get_by_text("follower")).to_have_count(2)
                    others[1].run("shoal cluster stop")
                    page.keyboard.press("1")
                    expect(page.locator(".hero")).to_contain_text("Next, on that machine: shoal cluster start")
            finally:
                server.terminate()


@pytest.mark.release
def test_worst_filesystem_is_named_and_nothing_looks_current_that_is_not():
    require_hosts()
    with closing(Hosts(1, disk_mib=1024)) as hosts, ExitStack() as stack:
        (a,) = boot(hosts, "a")
        a.run("shoal cluster init --disk /srv/disk1 --replicas 1 && shoal filesystem create kv --on a --share 25")
        a.run("shoal status --wait")
        server = stack.enter_context(subprocess.Popen(a.shell(f"exec {SHOAL} ui"), stdout=subprocess.PIPE, text=True))
        stack.callback(server.terminate)
        stack.enter_context(in_network_of(a.pid))
        (page := stack.enter_context(chromium()).new_page()).goto(server.stdout.readline().strip())
        faults, alert, labels = [], page.get_by_role("alert"), page.locator("#filesystems a")
        page.on("pageerror", lambda error: faults.append(error))

        def kill(kind: str) -> None:
            (record,) = a.path("/var/lib/shoalfs/run").glob(f"{kind}*kv*.json")
            os.kill(json.loads(record.read_text())["process"]["pid"], signal.SIGKILL)

        expect(labels).to_have_text(["main: at risk", "kv: at risk"])
        kill("chunkserver")
        expect(page).to_have_title("broken (kv) · shoalfs")
        expect(page.locator("main h1")).to_have_text("Filesystem main is at risk")
        alert.get_by_role("link", name="Filesystem kv is broken").click()
        expect(page.locator("main .hero")).to_contain_text("the chunkservers that are down (a)")
        expect(page.locator(".figures")).to_contain_text("its share of 25 % of the disks")
        expect(page.locator("footer")).to_contain_text("Filesystem kv of the cluster shoal")
        kill("mds")
        expect(alert).to_contain_text(re.compile("Filesystem kv has not answered.*shoal raft status --filesystem kv"))
        a.run("shoal cluster start && shoal filesystem remove kv --yes")
        expect(alert).to_contain_text("The cluster has no filesystem kv")
        page.reload()
        expect(alert).to_contain_text("The cluster has no filesystem kv")
        expect(labels).to_have_text(["main: at risk"])
        server.terminate()
        expect(page.locator("#filesystems a.off")).to_have_text(["main: unknown"])
        assert not faults


def test_views_show_names_as_text_and_fit_a_phone():
    with opened() as (cluster, page):
        directory = cluster.point / SCRIPT / os.fsdecode(b"\xff %2f#?\n")
        directory.mkdir(parents=True)
        (directory / SCRIPT).write_bytes(bytes(20 * MIB))
        sync(directory / SCRIPT)
        cluster.run("quota", "set", directory.parent, "--size", "80MiB")
        (cluster.point / "images").mkdir()
        (cluster.point / "images/0").write_text("a picture")
        version = cluster.run("dataset", "create", "images:v1", cluster.point / "images", "--state", cluster.state)
        cluster.run("snapshot", "create", directory.parent, "before-sweep")
        cluster.run("snapshot", "schedule", "set", cluster.point / "images", "--daily", 14)
        os.chown(directory / SCRIPT, 61_234, -1)
        cluster.run("quota", "set", "--default-user", "--size", "1GiB", "--state", cluster.state)
        page.keyboard.press("4")
        largest = page.locator("section", has_text="Who has the space").locator("tbody tr").first
        expect(largest).to_contain_text(re.compile("^6123420 MiB1 GiB.*default$"))
        expect(page.get_by_role("row").filter(has_text="before-sweep")).to_contain_text(f"/{SCRIPT}")
        expect(
            page.locator("section", has_text="Snapshot schedules").get_by_role("cell", name="14", exact=True)
        ).to_be_visible()
        expect(page.get_by_role("row").filter(has_text=version[:19]).locator(".tag")).to_have_text("v1")
        expect(page.locator(".treemap > .tile > a").first).to_contain_text(f"{SCRIPT}20 MiB25 % of 80 MiB")
        page.locator(".entries").get_by_role("link", name=SCRIPT).press("Enter")
        page.get_by_role("link", name=r"\xff %2f#?\x0a").press("Enter")
        expect(page.locator("td").first).to_have_text(SCRIPT)
        expect(page.locator("main img, main script")).to_have_count(0)

        other = cluster.mount(SCRIPT)
        page.keyboard.press("3")
        with open(cluster.point / "lock", "w") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            waiter = subprocess.Popen(["sh", "-c", 'until flock -w 1 "$0" true; do :; done', other / "lock"])
            try:
                page.get_by_role("link", name=SCRIPT).press("Enter")
                cells = page.get_by_role("row").filter(has_text="a file lock").locator("td")
                expect(cells).to_contain_text([str(cluster.point), str(other), "/lock"])
                expect(page.locator(".verdict")).to_contain_text("The limit was a file lock")
            finally:
                waiter.kill()
                waiter.wait()
        for point in (cluster.point, other) * 30:
            with open(point / SCRIPT / "log", "a") as log:
                log.write("a line")
        expect(page.locator("section", has_text="Busiest jobs").locator("td").first).to_contain_text(own_job())
        contended = page.locator("section", has_text="Contended directories and files")
        expect(contended.get_by_role("cell", name=f"/{SCRIPT}/log")).to_be_visible()
        expect(page.locator("main img, main script")).to_have_count(0)

        page.set_viewport_size({"width": 360, "height": 700})
        page.get_by_role("button", name="light and dark").press("Enter")
        expect(page.locator("html")).to_have_css("color-scheme", "dark")
        for key, view in enumerate(("overview", "machines", "clients", "space"), 1):
            page.keyboard.press(str(key))
            expect(page.locator(f"#view-{view}")).to_be_visible()
            expect(page.locator("html")).to_have_js_property("scrollWidth", 360)
