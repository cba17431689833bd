"""The main job, the races and a data set on Debian's own kernel, which lacks most of `host/kernel_limits.py`."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from bench.demo import job

from harness.machine.guest_cluster import PATIENT, WAIT_S, needs_debians_kernel
from harness.workloads import races

pytestmark = [needs_debians_kernel, pytest.mark.release, pytest.mark.timeout(900)]
DIVISOR = 100  # of the demonstration's data
COMMANDS = PATIENT + "import json\nsys.exit(any(map(main, json.loads(sys.argv[1]))))"


def wrong_files(top: Path, results: Path) -> list[str]:
    manifest = list(json.loads((results / "manifest.json").read_text()).items())
    assert len(manifest) > 50
    return job.check_some(job.Directory(top), manifest)


def test_job_is_read_on_another_mount_and_as_a_data_set(guest_cluster, tmp_path: Path):
    config, direct, gateway = guest_cluster
    job.fill(job.Directory(direct / "staging"), tmp_path, DIVISOR)
    (direct / "staging").rename(direct / "job")
    assert wrong_files(gateway / "job", tmp_path) == []

    frozen, where = tmp_path / "frozen", ["--config", str(config)]
    commands = [
        ["dataset", "create", "job:v1", "shoal:///job", *where],
        ["dataset", "mount", "job:v1", str(frozen), "--mkdir", "--wait", str(WAIT_S), *where],
    ]
    subprocess.run([sys.executable, "-c", COMMANDS, json.dumps(commands)], check=True)
    try:
        device = os.stat(frozen).st_dev
        loop = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop")
        assert (loop / "dio").read_text() == "1\n", "without direct I/O it reads one file at a time"
        assert wrong_files(frozen, tmp_path) == []
    finally:
        subprocess.run(["umount", "-i", frozen], check=True)


@pytest.mark.parametrize("stays_open", [False, True])
def test_an_append_outdates_the_cached_last_page(guest_cluster, stays_open):
    """This kernel does not drop it, and after the chmod it does not notice the new mtime."""
    path = guest_cluster[1] / f"appended-{stays_open}"
    path.write_bytes(b"old")
    for _ in range(2):
        assert path.read_bytes() == b"old"
        time.sleep(0.3)  # close(2) does not wait for the RELEASE
    with path.open("ab", buffering=0) as log:
        log.write(b"new")
        os.fchmod(log.fileno(), 0o600)
        assert not stays_open or path.read_bytes() == b"oldnew"
    time.sleep(0.3)
    assert path.read_bytes() == b"oldnew"


def test_races(guest_cluster):
    _, direct, gateway = guest_cluster
    (direct / "races").mkdir()
    command = [sys.executable, "-I", races.__file__, direct / "races", gateway / "races", "2"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
