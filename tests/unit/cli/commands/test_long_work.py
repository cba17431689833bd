"""What commands tell of work that the cluster does in the background, and that all of them take `--json`."""

import time

import msgspec
import pytest
from typer.main import get_command

from shoalfs.__main__ import app, main
from shoalfs.base.errors import ShoalError
from shoalfs.cli.cluster.draining import wait_drained
from shoalfs.cli.commands import scrub, status, targets
from shoalfs.mds import messages as m
from shoalfs.process.progress import Meter

UP, DRAINING = m.TargetState.UP, m.TargetState.DRAINING
MIB = 1 << 20


def cluster(*states):
    nodes = tuple(
        m.Target(n, bytes(16), f"node-{n}", f"tcp:n{n}:1", 1, state, MIB) for n, state in enumerate(states, 1)
    )
    map_ = m.ClusterMap(bytes(16), 7, (m.Pool(1, "hot", 2, 1),), nodes, (m.PlacementGroup(1, 1, (1, 2)),))
    return m.MdsStatus(m.RaftStatus(1, 1, "tcp:m:1", 3, 10, 10, ()), map_, (), (), 0, 0, 0, 0, 0, {})


def commands(command):
    yield command
    for inner in getattr(command, "commands", {}).values():
        yield from commands(inner)


@pytest.mark.long
def test_each_command_with_json_has_both_spellings_once():
    for command in commands(get_command(app)):
        options = [name for parameter in command.params for name in parameter.opts]
        assert options.count("--json") == options.count("--output") <= 1, command.name


def test_json_flag_prints_what_the_option_prints(capfd):
    printed = []
    for options in (["--json"], ["-o", "json"], []):
        assert main(["config", "show", "--config", "/dev/null", *options]) == 0
        printed.append(capfd.readouterr().out)
    assert printed[0] == printed[1] != printed[2]


def test_moves_have_a_rate_and_a_time_left():
    repair = m.RepairStatus(1, MIB, groups_moving=2, bytes_per_s=MIB, eta_s=600, uncompared_bytes=599 * MIB)
    found = msgspec.structs.replace(cluster(UP, UP, UP), repair=repair)
    assert status.redundancy(found).endswith("about 599 MiB more to follow, 1.0 MiB/s, about 10 min left")
    told = targets.balance(found)
    assert (told["left_bytes"], told["bytes_per_s"], told["eta_s"]) == (600 * MIB, MIB, 600)


def test_scrub_has_a_rate_and_a_time_left_while_it_runs(monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 101 * 10**9)
    reports = (m.ScrubStatus(1, m.ScrubReport(10**9, 0, 25, 100 * MIB)), m.ScrubStatus(2, m.ScrubReport(0, 5, 9, 9)))
    usage = (m.TargetUsage(1, 0, 0, 100, 0),)
    rows = scrub.describe(msgspec.structs.replace(cluster(UP, UP, UP), scrubs=reports, usage=usage))
    assert [(row["done_percent"], row["bytes_per_s"], row["eta_s"]) for row in rows] == [(25, MIB, 300), (None,) * 3]


@pytest.fixture
def answers(monkeypatch):
    """What the leader says next; five seconds pass with each."""
    left, asked = [], []

    async def ask_status(_):
        asked.append(None)
        return left.pop(0)

    monkeypatch.setattr("shoalfs.cli.cluster.draining.ask_status", ask_status)
    monkeypatch.setattr(
        "shoalfs.cli.cluster.draining.Meter", lambda *arguments: Meter(*arguments, None, lambda: 5.0 * len(asked))
    )
    return left


async def test_wait_for_a_drain_shows_its_progress_across_leaders(answers, autojump_clock, capsys):
    draining = cluster(DRAINING, UP, UP)
    for copied_mib, left_mib in ((500, 100), (510, 90), (0, 90), (10, 80)):
        repair = m.RepairStatus(copied_bytes=copied_mib * MIB, uncompared_bytes=left_mib * MIB)
        answers.append(msgspec.structs.replace(draining, repair=repair))
    answers.append(msgspec.structs.replace(draining, map=msgspec.structs.replace(draining.map, groups=())))
    await wait_drained(None, {1}, "a")
    assert capsys.readouterr().err.splitlines() == [
        "draining a (continues after Ctrl-C): 10.0 MiB of 100 MiB, 1.0 MiB/s, about 90 s left",
        "draining a (continues after Ctrl-C): 20.0 MiB of 100 MiB, 1.0 MiB/s, about 80 s left",
    ]


async def test_wait_for_a_drain_ends_if_the_target_was_resumed(answers):
    answers.append(cluster(UP, UP, UP))
    with pytest.raises(ShoalError, match="target 1 was resumed"):
        await wait_drained(None, {1}, "a")
