"""The calls of `mirrored.py` on a cluster with tiny limits. The seed also decides about a holder and a quota."""

import os
import random
import re
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

from harness import commands
from harness.cluster import Cluster
from harness.daemons import shrunken
from harness.faults.held import CAN_RESEND, Held
from harness.faults.mirrored import mirrored

TAKEOVERS_MAX = 80  # a holder gives up after a hundred
_SYMPTOM = re.compile(r"^.*(bug in shoalfs|Traceback|(is|are) lost).*$", re.MULTILINE)


def run(seed: int, rounds: int, extensions: Path) -> None:
    """Raises AssertionError at the first difference, and if a process has logged a bug or a loss."""
    chance = random.Random(f"cluster {seed}")
    has_holder, has_quota = chance.random() < 0.5 and CAN_RESEND, chance.random() < 0.2
    options = chance.choice(("", "", "", "", "close=commit"))
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(TemporaryDirectory(dir="/var/tmp")))  # /tmp may have no xattrs
        chosen = shrunken.install(scratch, seed, extensions)
        print(f"seed {seed}: {has_holder=} {has_quota=} {options=}", *chosen, flush=True)
        stack.callback(commands.end, str(scratch))
        cluster = stack.enter_context(Cluster("--no-ui", release=str(scratch)))
        cluster.up()
        held = stack.enter_context(Held(cluster, "here", options)) if has_holder else None
        here = held.point if held else cluster.mount("here", options)
        if has_quota:
            cluster.run("quota", "set", here, "--size", "1TiB", "--state", cluster.state)

        def take_over() -> None:
            if held and held.status.takeovers < TAKEOVERS_MAX and chance.random() < 0.4:
                if chance.random() < 0.03:
                    cluster.run("handover", here, "--state", cluster.state)
                else:
                    held.kill()

        stack.callback(os.umask, os.umask(0o022))
        with cluster.unhung(), closing(mirrored(here, cluster.point, scratch / "local", seed, take_over)) as calls:
            assert sum(islice(filter(None, calls), rounds)) == rounds
        if not held:
            cluster.umount("here")
        cluster.fsck()
        assert not cluster.dead()
        for log in (cluster.state / "log").glob("*.log"):
            assert not (found := _SYMPTOM.search(log.read_text())), f"seed {seed}: {log.name}: {found[0]}"
