"""The commands of docs/guide/tutorial.md run as printed, on a cluster of their own.

The scripts must print exactly what the page shows. Of `shoal` commands, whose output has ids, sizes and times, only
the status's verdict and the paths that the page shows are compared.
"""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from harness.cluster import COMMAND_S, Cluster
from harness.commands import run_command
from harness.mount_processes import kill_both
from harness.waits import wait_until
from shoalfs.host import processes

GUIDE = Path(__file__).parents[2] / "docs/guide"
PAGE = (GUIDE / "tutorial.md").read_text()


def steps() -> list[tuple[str, str]]:
    """Each command of the page, with the output that is shown for it."""
    session = "".join(re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL))
    return re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", session, re.MULTILINE)


class Reader:
    """Follows the page, with the cluster's directory in place of /mnt."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("SHOAL_")}
        self.env["SHOAL_STATE"] = str(cluster.state)
        self.mounts: list[processes.Identity] = []  # of `shoal mount -d`, which the cluster's records do not name

    def follow(self, command: str, shown: str) -> None:
        command, shown = (text.replace("/mnt/", f"{self.cluster.root}/") for text in (command, shown))
        match shlex.split(command):
            case ["shoal", "status"]:
                verdict = shown.partition("  cluster ")[0]
                wait_until(lambda: self.shoal("status").stdout.startswith(verdict), f"the status is {verdict}")
            case ["shoal", *arguments]:
                done = self.shoal(*arguments)
                assert done.returncode == 0, f"{command}: {done.stderr}"
                printed = done.stdout + done.stderr
                if arguments[0] == "mount":
                    self.mounts.append(processes.identity(int(re.search(r"pid (\d+)", printed)[1])))
                for path in re.findall(r" (/(?!var/)\S+)", shown):
                    assert path in printed, command
            case ["kill", "-9", pid]:
                self.cluster.kill(re.search(rf"started (\S+)  pid {pid}\n", PAGE)[1])
            case [program, *arguments]:
                words = [sys.executable if program == "python3" else program, *arguments]
                done = subprocess.run(words, cwd=GUIDE / "tutorial", capture_output=True, text=True, timeout=COMMAND_S)
                assert (done.returncode, done.stdout) == (0, shown), f"{command}: {done.stderr}"

    def shoal(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run_command(arguments, env=self.env, timeout_s=COMMAND_S)

    def close(self) -> None:
        for mount in filter(processes.is_running, self.mounts):
            kill_both(mount.pid)


@pytest.mark.essential
def test_tutorial_runs_as_printed(fresh: Cluster):
    assert len(steps()) == PAGE.count("\n$ ") > 0
    reader = Reader(fresh)
    try:
        for command, shown in steps():
            reader.follow(command, shown)
    finally:
        reader.close()
    assert not fresh.state.exists(), "the last command deletes the cluster"
