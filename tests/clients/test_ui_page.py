"""The page of `shoal ui` in Chromium, on a real cluster."""

import fcntl
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import Page, expect

from harness.browser import chromium
from harness.cluster import PATIENT, Cluster, require_fuse
from harness.waits import sync
from shoalfs.base.cgroups import own_job
from shoalfs.base.limits import MIB

SCRIPT = "<img src=x onerror=alert(1)><script>alert(`2`)"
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
        page.get_by_role("link", name=SCRIPT).press("Enter")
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
