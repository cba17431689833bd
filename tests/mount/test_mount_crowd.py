"""Several programs at once on three mounts, among faults (`tests/harness/crowd/`); also on Debian's own kernels."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from harness.cluster import BLIND
from harness.crowd.run import Setup, rounds_of, run
from harness.faults.catalogue import CROWD_FAULTS, CROWD_SEEDS, GUEST_SEED, KERNEL_FAULTS
from harness.routes.choice import PACED, seeds_on_routes
from shoalfs.host.kernel_limits import is_before
from sim.broken import Broken

pytestmark = [pytest.mark.usefixtures("fresh"), pytest.mark.skipif(os.geteuid() != 0, reason="quotas take root")]

GUEST = Path(__file__).parents[1] / "rdma/run"
NO_GUEST = 75
SEARCHES = 6
BLIND_ROUTES = {"untraced": "plain", "unseen": PACED}
GUEST_ROUNDS = 3
GUEST_SHARE = 0.15  # of the programs' acts: QEMU takes five to ten minutes even so


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("route", "seed"), seeds_on_routes(CROWD_SEEDS, range(4)))
def test_crowd_finds_each_promise_kept(route, seed):
    run(seed, rounds_of(seed, CROWD_SEEDS.get(seed, 10)), route=route)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("blind", BLIND)
@pytest.mark.parametrize("seed", [None, *CROWD_SEEDS])
def test_crowd_on_mounts_that_cannot_see_its_calls(seed, blind):
    if seed is None:
        run(0, [("rivals", "no fault"), ("names", "frozen leader")], blind=blind, route=BLIND_ROUTES[blind])
    else:
        run(seed, rounds_of(seed, CROWD_SEEDS[seed]), blind=blind)


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", CROWD_FAULTS)
def test_crowd_finds_a_planted_fault(name):
    """A race may not come about, so further searches draw other calls for the same rounds."""
    fault = CROWD_FAULTS[name]
    if ("successor" in name or "die_with" in name) and not Setup.of(fault.seed).has_takeovers:
        pytest.skip("no FUSE_NOTIFY_RESEND")

    if "killed_worker" in name and is_before(os.uname().release, "7.3"):
        pytest.skip("this kernel names no thread in a write-back")

    def search():
        for seed in range(fault.seed, fault.seed + 4 * SEARCHES, 4):  # these have the same mounts
            run(seed, rounds_of(fault.seed, CROWD_SEEDS[fault.seed]), name)

    with pytest.raises(Broken) as found:
        search()
    assert re.search(fault.verdict, str(found.value)), found.value


def in_guest(kernel: str, place: Path, *options: str) -> subprocess.CompletedProcess:
    """Python takes the compiled modules of the checkout there."""
    command = ["env", "-u", "PYTHONPYCACHEPREFIX", "python", "-m", "tests.long_runs", "crowd", *options]
    command += ["--seeds", str(GUEST_SEED), "--rounds", str(GUEST_ROUNDS)]
    guest = [GUEST, "--steady", "--kernel", kernel, place, "--", *command]
    done = subprocess.run(guest, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode == NO_GUEST:
        pytest.skip(done.stdout.splitlines()[-1])
    return done


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kernel", ["old", "new"])
def test_crowd_on_a_kernel_of_debian(kernel, tmp_path):
    done = in_guest(kernel, tmp_path, "--share", str(GUEST_SHARE))
    assert done.returncode == 0, done.stdout


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", KERNEL_FAULTS)
def test_crowd_finds_a_fault_that_takes_a_new_kernel(name, tmp_path):
    """If Linux is mended one day, name its last release with the fault here. Short rounds miss the race."""
    done = in_guest("new", tmp_path, "--plant", name)
    assert re.search(f"Broken: {KERNEL_FAULTS[name].verdict}", done.stdout), done.stdout
