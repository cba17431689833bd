"""A cluster as Prometheus, `shoal top` and `shoal debug bundle` see it, healthy and with servers killed."""

import json
import os
import pty
import re
import signal
import subprocess
import sys
import tarfile
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlencode

import pytest

from harness.cluster import Cluster, require_fuse, shoal
from harness.daemons.scraping import get, own_host, scrape, value
from harness.waits import wait_until
from shoalfs.cli.cluster import shipped

DOCS = Path(__file__).parents[2] / "docs"
RULES = shipped.text("alerts.yml")
PANELS = json.loads(shipped.text("dashboard.json"))["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel.get("targets", ())]
PROCESSES = [f"{own_host()}:{19740 + number}" for number in range(6)]
NODES, CHUNKSERVERS, MOUNT = PROCESSES[:3], PROCESSES[3:5], PROCESSES[5]
PROMETHEUS = f"{own_host()}:19739"
DATA = bytes(3 << 20)


@contextmanager
def running(*command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def prometheus(folder):
    (folder / "alerts.yml").write_text(RULES)
    job = {"job_name": "shoalfs", "static_configs": [{"targets": PROCESSES}]}
    often = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    (folder / "prometheus.yml").write_text(
        json.dumps({"global": often, "rule_files": ["alerts.yml"], "scrape_configs": [job]})
    )
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={PROMETHEUS}"]
    return running("prometheus", *options, "--log.level=warn", cwd=folder)


def query(expression):
    try:
        answer = json.loads(get(PROMETHEUS, f"/api/v1/query?{urlencode({'query': expression})}"))
    except ConnectionRefusedError, json.JSONDecodeError:  # it is starting
        return []
    assert answer["status"] == "success", answer
    return answer["data"]["result"]


def alerts():
    """Pending or firing, without those that depend on the disk and the load of this machine."""
    found = query('ALERTS{alertname!~".*(NearlyFull|Slow|Elections)"}')
    return {row["metric"]["alertname"].removeprefix("Shoal") for row in found}


def write_and_read(path):
    with open(path, "w+b", buffering=0) as file:
        file.write(DATA)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), len(DATA), 0) == DATA


def check_numbers():
    assert value(MOUNT, "shoal_mount_written_bytes_total") == len(DATA)
    assert value(MOUNT, "shoal_mount_read_bytes_total") == len(DATA)
    assert value(MOUNT, "shoal_mount_request_seconds_count", op="fsync") == 1
    assert value(MOUNT, "shoal_mount_request_seconds_count", op="readdirplus")
    assert value(MOUNT, "shoal_mount_request_errors_total") == 0
    assert value(MOUNT, "shoal_rpc_called_bytes_total", method="chunk.put", direction="sent") == 2 * len(DATA)
    for server in CHUNKSERVERS:
        assert value(server, "shoal_rpc_served_bytes_total", method="chunk.put", direction="received") == len(DATA)
        assert value(server, "shoal_disk_call_seconds_sum", call="fdatasync") > 0


def check_names():
    """The manual has all that are served; rules and dashboard use no others."""
    served = set()

    def has_met_a_leader():  # during an election nobody serves what is about the whole cluster
        families = [family for address in PROCESSES for family in scrape(address) if family.name.startswith("shoal_")]
        served.update(family.name + "_total" * (family.type == "counter") for family in families)
        return {"shoal_inodes", "shoal_pool_used_bytes"} <= served

    wait_until(has_met_a_leader, "a node leads")
    assert set(re.findall(r"`(shoal_\w+)", (DOCS / "operations/monitoring.md").read_text())) == served
    used = re.findall(r"shoal_\w+", RULES + " ".join(QUERIES))
    assert {re.sub("_(bucket|sum|count)$", "", name) for name in used} <= served
    for address in PROCESSES:
        subprocess.run(["promtool", "check", "metrics"], input=get(address, "/metrics"), text=True, check=True)


def check_bundle(cluster, path):
    assert cluster.run("debug", "bundle", path, "--state", cluster.state) == f"{path}\n"
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as archive:
        packed = {entry.name.removeprefix("shoal-debug/"): archive.extractfile(entry).read() for entry in archive}
    assert json.loads(packed["cluster/status.json"])["health"] == "degraded"
    assert {"machine.txt", "doctor.json", "config/mount.toml", "metrics/mount-19745.txt", "log/mds-1.log"} <= set(
        packed
    )
    assert b"metrics/chunkserver-19743.txt" in packed["missing.txt"]
    assert b"cluster/" not in packed["missing.txt"]
    silent = {row["name"] for row in json.loads(packed["cluster/top.json"])["servers"] if row["trouble"]}
    assert {"mds 1", "chunkserver-1"} <= silent


@pytest.mark.release
def test_prometheus_follows_a_cluster_through_failures(tmp_path):
    require_fuse()
    with Cluster("--mds", "3", "--metrics", NODES[0]) as cluster, prometheus(tmp_path):
        cluster.up()
        write_and_read(cluster.point / "file")
        with pytest.raises(OSError, match="No data"):
            os.getxattr(cluster.point / "file", "user.none")
        assert os.listdir(cluster.point) == ["file"]
        check_numbers()
        wait_until(lambda: query("sum(up) == 6") and query("shoal_inodes") and not alerts(), "all is well", 60)
        check_names()
        for expression in QUERIES:
            asked = expression.replace("$job", "shoalfs").replace("$__rate_interval", "1m")
            wait_until(lambda asked=asked: query(asked) or "certificate" in asked, f"data for {asked}")

        cluster.kill("mds-1", "chunkserver-1")
        wait_until(lambda: alerts() >= {"ProcessDown", "MetadataNodeMissing", "TargetDown"}, "alerts", 60)
        check_bundle(cluster, tmp_path / "bundle.tar.gz")
        cluster.kill("chunkserver-2")
        wait_until(lambda: "DataUnreachable" in alerts(), "no copy is left", 60)
        cluster.kill("mds-2")
        wait_until(lambda: "NoLeader" in alerts(), "the last node does not lead")


def test_top_shows_a_mount_without_metrics_until_ctrl_c(cluster, there):
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "shoalfs", "top", "--interval", "0.2", "--state", cluster.state]
    env = {**os.environ, "TERM": "xterm", "COLUMNS": "200", "LINES": "100"}

    def heed_ctrl_c():  # a shell starts background jobs with SIGINT ignored
        signal.signal(signal.SIGINT, signal.SIG_DFL)

    with (
        open(ours, "rb") as screen,
        running(*command, env=env, stdout=theirs, stderr=subprocess.PIPE, preexec_fn=heed_ctrl_c) as top,
    ):
        os.close(theirs)
        assert screen.readline().startswith(b"\x1b[2J")
        write_and_read(there / "file")
        wait_until(lambda: re.search(rb"/mnt .*iB\s*$", screen.readline()), "the mount has written")
        top.send_signal(signal.SIGINT)
        assert (top.stderr.read(), top.wait()) == (b"shoal: interrupted\n", 130)


@pytest.mark.parametrize("address", ["9740", "127.0.0.1:0", "127.0.0.1:65533"])
def test_up_refuses_a_wrong_address_before_it_makes_anything(address):
    with Cluster() as place:
        done = shoal("up", place.point, "--state", place.state, "-d", "--metrics", address)
        assert (done.returncode, done.stderr[:16]) == (2, "shoal: --metrics")
        assert not place.state.exists()


def test_up_refuses_another_address_while_the_cluster_runs(cluster):
    done = shoal("up", cluster.point, "--state", cluster.state, "-d", "--metrics", NODES[0])
    assert "shoal down first" in done.stderr
