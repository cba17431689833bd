"""Under a real systemd: the unit of a mirror, by the commands of its page."""

import re
from pathlib import Path

import pytest

from harness.machine.machines import eventually
from harness.machine.systemd import booted

pytestmark = pytest.mark.release

PAGE = (Path(__file__).parents[2] / "docs/operations/services.md").read_text()
(INSTALL,) = re.findall(r"^## A mirror$.*?```sh\n(.*?)```", PAGE, re.MULTILINE | re.DOTALL)
UNIT = "shoal-sync@runs"


def test_unit_outlives_a_kill_and_a_reboot_and_ends_with_a_takeover():
    def shown(name):
        return relay.run(f"systemctl show --value -p {name} {UNIT}")

    def arrives(name):
        east.run(f"echo {name} >/mnt/shoal/runs/{name}")
        eventually(west.path(f"/mnt/shoal/runs/{name}").exists, f"{name} has arrived")

    with booted("east1", "west1", "relay") as (east, west, relay):
        for machine, name in ((east, "east"), (west, "west")):
            machine.run(f"shoal cluster init --cluster {name} --replicas 1 --disk /srv/disk1")
            relay.run(machine.run("shoal cluster token create operator"))
            machine.run(f"shoal mount -d --mkdir {name}: /mnt/shoal")
        relay.run(f"set -e\n{INSTALL}")
        eventually(lambda: shown("ActiveState") == "failed", "a source that is missing has ended it")
        assert (shown("ExecMainStatus"), shown("NRestarts")) == ("2", "0")
        assert "east:/runs: no such directory" in relay.run(f"journalctl -u {UNIT}")

        east.run("mkdir /mnt/shoal/runs")
        relay.run("printf 'SYNC_EVERY=1s\\nSYNC_OPTIONS=--max-lag 1s\\n' >>/etc/shoalfs/sync-runs.env")
        relay.run(f"systemctl start {UNIT}")
        arrives("first")
        relay.run(f"kill -9 {shown('MainPID')}")
        arrives("after-a-kill")
        relay.reboot()
        arrives("after-a-reboot")

        relay.run(f"systemctl stop {UNIT}")
        assert shown("Result") == "success"
        eventually(lambda: "is late" in west.attempt("shoal status").stdout, "the mirror is late")
        west.run("shoal status --wait --timeout 1min")
        relay.run(f"systemctl start {UNIT}")
        arrives("after-a-stop")

        west.run("shoal mirror take-over shoal://runs")
        eventually(lambda: shown("ActiveState") == "failed", "the takeover has ended it")
        assert shown("ExecMainStatus") == "3"
