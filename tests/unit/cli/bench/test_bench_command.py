"""`shoal bench` in a local directory: alone and with others, with bad input, and when a member stops."""

import errno
import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.cluster import shoal
from harness.waits import wait_until
from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.bench import launchers, plan, report, setup
from shoalfs.cli.bench.crew import open_crew
from shoalfs.cli.bench.meeting import Meeting, OtherFailed, open_meeting

SMALL = ("--seconds", "0.05", "--size", "4MiB", "--processes", "2")
MACHINE = setup.Machine("AMD EPYC", 16, (64 << 30) - 4096, 25_000, "6.1")
ALL = ["data_set", "epoch", "checkpoint_save", "checkpoint_load", "model_load", "shared_directory", "shared_file"]


def start(directory, *options, **environment):
    command = [sys.executable, "-m", "shoalfs", "bench", directory, *SMALL, *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    return subprocess.Popen(command, env=os.environ | environment, **pipes)


@pytest.mark.long
def test_tasks_of_srun_print_one_result_and_leave_nothing(tmp_path):
    (tmp_path / "mine").write_text("kept")
    members = [start(tmp_path, "--json", SLURM_STEP_NUM_TASKS="2", SLURM_JOB_ID="7") for _ in range(2)]
    (silent, said), (printed, _) = sorted(member.communicate() for member in members)
    assert "2 commands have met: the one on" in said
    assert ([member.returncode for member in members], silent, os.listdir(tmp_path)) == ([0, 0], "", ["mine"])
    found = json.loads(printed)
    assert (found["processes"], [row["name"] for row in found["workloads"]]) == (4, ALL)
    assert all(0 < row["size_bytes"] <= 12 << 20 and row["bytes_per_s"] > 0 for row in found["workloads"])
    assert [job["workload"] for job in found["accelerators"]] == ["epoch", "checkpoint_load"]
    assert [(kind["count"], kind["cores"] > 0) for kind in found["public"]["machines"]] == [(1, True)]


@pytest.mark.long
def test_table_has_only_the_chosen_workloads(tmp_path):
    done = shoal("bench", tmp_path, *SMALL, "--only", "model")
    assert (done.returncode, os.listdir(tmp_path)) == (0, [])
    assert ("mapped model" in done.stdout, "epoch" in done.stdout) == (True, False)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    ["--only all", "--size 1KiB", "--size 999999TiB", "--size much", "--name ../up", "--seconds nan", "--machines 0"],
)
def test_bad_option_is_one_line(tmp_path, options):
    done = shoal("bench", tmp_path, *options.split())
    assert (done.returncode, done.stderr.count("\n"), os.listdir(tmp_path)) == (2, 1, [])
    assert options.split()[0] in done.stderr


@pytest.mark.long
def test_terminated_command_removes_its_files(tmp_path):
    member = start(tmp_path, "--machines", "2")
    wait_until(lambda: [*tmp_path.glob("*/said/0/[!.]*")], "it waits for the other")
    member.send_signal(signal.SIGTERM)
    assert (member.communicate()[1], member.returncode, os.listdir(tmp_path)) == ("shoal: interrupted\n", 130, [])


def test_wrong_bytes_and_errors_of_a_rank_name_the_file(tmp_path):
    (tmp_path / "shard-0").write_bytes(bytes(1 << 20))
    for name, words in (("shard", "shard-0: the bytes that were read are not"), ("absent", "absent-0: No such file")):
        with open_crew(1, str(tmp_path)) as crew:
            crew.ask([["read_large", [0, 1, 1], {"name": name, "mib": 1}]], lambda: None)
            with pytest.raises(ShoalError, match=words):
                crew.ask(["go"], lambda: None)


def meet(path, count, *works, wait_s=30.0):
    """What each member returns or raises."""

    def member(work):
        with open_meeting(str(path), count, wait_s) as meeting:
            return work(meeting)

    with ThreadPoolExecutor(len(works)) as threads:
        return [one.exception() or one.result() for one in [threads.submit(member, work) for work in works]]


def rounds(meeting):
    return [meeting.share(f"{meeting.me}/{number}", str) for number in range(3)], meeting.is_chair


def test_members_all_learn_the_same_and_one_is_the_chair(tmp_path):
    learned, chairs = zip(*meet(tmp_path / "run", 6, *[rounds] * 6), strict=True)
    assert all(one == learned[0] for one in learned)
    assert ([*learned[0][2].values()], sum(chairs)) == ([f"{member}/2" for member in learned[0][0]], 1)
    assert (len(learned[0][2]), os.listdir(tmp_path)) == (6, [])


def test_failure_of_one_member_stops_all_with_its_reason(tmp_path):
    def fail(meeting):
        meeting.share("", str)
        raise ShoalError("no space")

    *others, _ = meet(tmp_path / "run", 3, rounds, rounds, fail)
    assert all(isinstance(one, OtherFailed) and str(one).endswith(": no space") for one in others)
    assert not os.listdir(tmp_path)


def test_member_that_cannot_write_still_stops_the_others(tmp_path):
    def fill(meeting):
        meeting.share("", str)
        meeting._write = lambda *_: Path("/dev/full").write_text("x")
        meeting.share("", str)

    other, full = meet(tmp_path / "run", 2, rounds, fill)
    assert (type(other), full.errno, os.listdir(tmp_path)) == (OtherFailed, errno.ENOSPC, [])


def test_too_few_members_give_up_and_say_so(tmp_path):
    (error,) = meet(tmp_path / "run", 2, rounds, wait_s=0.05)
    assert ("only 1 of 2 machines" in str(error), os.listdir(tmp_path)) == (True, [])


@pytest.mark.parametrize("is_chair", [False, True])
def test_killed_member_is_given_up_and_its_files_are_removed(tmp_path, is_chair):
    killed, survivor = Meeting(str(tmp_path / "run"), 2, 30), Meeting(str(tmp_path / "run"), 2, 30)
    for one in (killed, survivor) if is_chair else (survivor, killed):
        one.enter()
    (thread := threading.Thread(target=killed.share, args=("", str))).start()
    survivor.share("", str)
    thread.join()
    survivor.wait_s = 0.05
    with pytest.raises(ShoalError, match="answer"):
        survivor.share("", str)
    survivor.leave()
    assert not os.listdir(tmp_path)


def test_second_run_of_one_name_is_refused_and_harms_nothing(tmp_path):
    with open_meeting(str(tmp_path / "run"), 1, 1) as first:
        first.share("", str)
        (error,) = meet(tmp_path / "run", 1, rounds)
        assert (type(error), "another run" in str(error)) == (UserError, True)
        assert first.share("on", str) == {first.me: "on"}
    assert not os.listdir(tmp_path)


def test_link_in_place_of_the_directory_is_not_followed(tmp_path):
    (tmp_path / "mine").mkdir()
    (tmp_path / "run").symlink_to("mine")
    (error,) = meet(tmp_path / "run", 1, rounds)
    assert (type(error), os.listdir(tmp_path / "mine")) == (UserError, [])


def test_ranks_read_the_shards_of_another_host():
    hosts = ["a", "a", "b", "b", "c"]
    steps = plan.steps(plan.Settings(3, 1, 1 << 30, 100, ("checkpoint",)), hosts)
    (load,) = (step for step in steps if step.name == "checkpoint_load")
    for me in range(15):
        arguments = load.arguments({"checkpoint_save": range(15)}, me)
        assert arguments["mib"] == (me + arguments["shift"]) % 15
        assert hosts[arguments["mib"] // 3] != hosts[me // 3]


def test_rate_is_that_of_the_slowest_machine_and_shares_add_up(capsys):
    settings = plan.Settings(1, 1, 1 << 30, 100, ("epoch",))
    write, epoch = (step for step in plan.steps(settings, ["a", "b"]) if step.unit)
    stored = {f"s{number:02}": 0 for number in range(30)}
    written = [report.Measured((1,), 1, None, stored | {"s00": 3}), report.Measured((1,), 1, None, {"s01": 1})]
    read = [report.Measured((5_000,), 2, 0), report.Measured((2_272,), 4, 1_818 * 112_640)]
    outcome = report.Outcome(settings, ["a", "b"], [MACHINE] * 2, [(write, written), (epoch, read)])
    found = report.as_json("/d", "fuse", outcome)
    assert [one["stored_percent"] for one in found["workloads"][0]["servers"][:3]] == [75, 25, 0]
    assert (found["workloads"][1]["files_per_s"], found["workloads"][1]["fetched_percent"]) == (1_818, 25)
    assert [(job["job"], job["fed"]) for job in found["accelerators"]] == []
    report.show(found)
    text = capsys.readouterr().out
    expected = ("75.0 %", "10 more", "b: 61.0 MiB/s", "No estimate for ResNet-50: 75 % of its reads came from caches")
    assert [words for words in expected if words not in text] == []
    assert "H100" not in text


def test_report_ends_with_a_part_without_names(capsys):
    settings, hosts = plan.Settings(1, 4, 1 << 30, 100, plan.PARTS), ["secret-a", "secret-a", "secret-b", "secret-c"]
    measured = [report.Measured((100,), 2, 1 << 40, {"secret-server": 1, "secret-other": 1})] * 4
    steps = [(step, measured) for step in plan.steps(settings, hosts) if step.unit]
    machines = [MACHINE, MACHINE, setup.Machine("AMD EPYC", 16, 64 << 30, 25_000, "6.1")]
    machines.append(setup.Machine("aarch64", 2, 1 << 30, None, "5.14"))
    found = report.as_json("/home/secret", "fuse.secret-tool", report.Outcome(settings, hosts, machines, steps))
    report.show(found)
    private, _, public = capsys.readouterr().out.partition("The rest names no host, path or user")
    assert all(name in private for name in ("/home/secret", "secret-b", "secret-server"))
    assert "secret" not in public + json.dumps(found["public"])
    expected = [
        "on fuse, chunkservers: 2",
        "2 x AMD EPYC, 16 cores, 64.0 GiB, 25 Gbit/s, Linux 6.1",
        "1 x aarch64, 2 cores, 1.0 GiB, Linux 5.14",
        "4 processes in all, --seconds 4, --size 1.0 GiB",
        *(step.title for step, _ in steps),
        "200 MiB/s",
    ]
    assert [words for words in expected if words not in public] == []


def test_name_of_a_kernels_build_is_left_out(monkeypatch):
    monkeypatch.setattr("platform.release", lambda: "6.12.3-alice-gpu7")
    assert setup.this_machine().kernel == "6.12"
    assert [*map(setup.filesystem_kind, ("fuse.shoalfs", "nfs4"))] == ["fuse.shoalfs", "nfs4"]


@pytest.mark.parametrize(
    ("files", "words"), [(3_636, "feed 2.0 H100"), (73, "is 4 % of what one H100"), (5, "under 1 % of what one H100")]
)
@pytest.mark.parametrize("fetched_bytes", [None, 1 << 30])
def test_epoch_from_servers_is_compared_with_an_accelerator(capsys, files, words, fetched_bytes):
    settings = plan.Settings(1, 1, 1 << 30, 100, ("epoch",))
    _, epoch = (step for step in plan.steps(settings, ["a"]) if step.unit)
    outcome = report.Outcome(settings, ["a"], [MACHINE], [(epoch, [report.Measured((files,), 1, fetched_bytes)])])
    report.show(report.as_json("/d", "fuse", outcome))
    assert words in capsys.readouterr().out


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({"SLURM_NTASKS": "4", "SLURM_JOB_ID": "7"}, (1, "7")),
        ({"SLURM_STEP_NUM_TASKS": "4", "SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0"}, (4, "7-0")),
        ({"OMPI_COMM_WORLD_SIZE": "8", "SLURM_STEP_NUM_TASKS": "3", "SLURM_STEP_ID": "0"}, (8, "run")),
        ({"PMI_SIZE": "2", "PMIX_NAMESPACE": "../a@1"}, (2, "---a-1")),
        ({"PMI_SIZE": "many"}, (1, "run")),
        ({"WORLD_SIZE": "16"}, (1, "run")),
        ({"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "16", "MASTER_PORT": "9", "PMI_SIZE": "2"}, (16, "none-9")),
    ],
)
def test_launcher_gives_the_count_and_the_name(environment, expected):
    assert (launchers.count(environment), launchers.name(environment)) == expected


def test_shell_of_srun_pty_is_one_command_unless_it_starts_a_launcher():
    shell = {"SLURM_STEP_NUM_TASKS": "8", "SLURM_PTY_PORT": "4000", "PMI_SIZE": "8"}
    assert launchers.count(shell, has_terminal=True) == 1
    assert launchers.count(shell, has_terminal=False) == 8
    assert launchers.count(shell | {"OMPI_COMM_WORLD_SIZE": "3"}, has_terminal=True) == 3
    assert launchers.count(shell | {"PMI_SIZE": "3", "MPI_LOCALNRANKS": "1"}, has_terminal=True) == 3
