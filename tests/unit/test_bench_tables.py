"""`python -m bench figures` writes medians between the markers of a page, and leaves the rest of it alone."""

import pytest

from harness.programs import ROOT

RUN = {
    "date": "2027-02-03",
    "machine": {"shoalfs": "9.1.0", "processor": "Xeon", "cores": 2, "kernel": "6.1", "python": "3.11.2"},
    "peers": {"moosefs": "MooseFS 3.0.1", "cephfs": "CephFS 16.2.1 with ceph-fuse"},
    "settings": {"rounds": 3},
}


@pytest.fixture
def written(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from bench.figures import tables

    def write(name, results):
        other = RUN | {"date": "2027-02-04", "results": row("million", "epoch", shoalfs=[1])}
        runs = [RUN | {"results": results}, other]
        page = tables.updated(f"before\n{tables.marked(name, '| old | 7 |')}\nafter\n", runs)
        head, tail = f"before\n<!-- figures {name} -->\n\n", "\n\n<!-- end -->\nafter\n"
        assert (page.startswith(head), page.endswith(tail)) == (True, True)
        return page[len(head) : -len(tail)].splitlines()

    return write


def row(table, title, unit="calls/s", variant="", **systems):
    """A value of None is a turn that has failed."""
    about = {"row": title + variant, "table": table, "title": title, "unit": unit, "variant": variant}
    return [
        about | {"system": system} | ({"failed": "it hung"} if value is None else {"value": value})
        for system, values in systems.items()
        for value in values
    ]


def test_medians_have_two_digits_and_their_spread(written):
    results = row("shared", "work", shoalfs=[3_310, 2_710, 3_010], moosefs=[1_500])
    assert written("shared", results)[2:-2] == ["| work | calls/s | 3,000±10% | 1,500 | 2.0 |"]


def test_table_without_results_stays_as_it_is(written):
    assert written("links", row("shared", "work", shoalfs=[1])) == ["| old | 7 |"]
    assert written("slowdowns", row("calls", "work", shoalfs=[9], holder=[1])) == ["| old | 7 |"]


def test_each_peer_has_a_ratio_and_the_caption_is_of_that_run(written):
    head, _, line, _, caption = written("ranks", row("ranks", "work", shoalfs=[60], moosefs=[120], cephfs=[20]))
    assert head.endswith("| shoalfs | MooseFS | Ratio | CephFS | Ratio to CephFS |")
    assert line.endswith("| 60 | 120 | 0.50 | 20 | 3.0 |")
    assert "shoalfs 9.1.0, MooseFS 3.0.1, CephFS 16.2.1 with ceph-fuse. 2027-02-03, 3 turns. Xeon" in caption


def test_fewer_seconds_are_faster_also_in_the_mean(written):
    results = row("programs", "a", "s", shoalfs=[2], moosefs=[16]) + row("programs", "b", "s", shoalfs=[2], moosefs=[1])
    first, _, means = written("programs", results)[2:-2]
    assert (first, means.endswith("| 2.0 | 1.0 | 2.0 |")) == ("| a | 2.0 | 16 | 8.0 |", True)


def test_failed_row_is_shown_and_the_mean_says_so(written):
    results = row("calls", "a", shoalfs=[900, None], moosefs=[100]) + row("calls", "b", shoalfs=[300], moosefs=[100])
    first, _, means = written("calls", results)[2:-2]
    assert (first, "| 3.0 (1 of 2) |" in means) == ("| a | failed | 100 | |", True)


def test_slowdowns_above_two_are_named_for_each_cause(written):
    results = row("programs", "git", "s", shoalfs=[1], holder=[3], three=[2], squash=[None])
    results += row("options", "create", variant="the defaults", shoalfs=[600])
    results += row("options", "create", variant="`sync`", shoalfs=[20])
    results += [turn for table in ("calls", "node") for turn in row(table, table, shoalfs=[1], holder=[1])]
    assert written("slowdowns", results)[2:-2] == ["| `holder` | git (3.0) |", "| `sync` | create (30) |"]


def test_drawn_jobs_have_their_mean_and_the_tenth_that_is_furthest_behind(written):
    results = []
    for seed in range(20):
        ours = 25 if seed < 2 else 100
        results += row("jobs", f"job_{seed}_one", shoalfs=[400], moosefs=[100], cephfs=[50])
        results += row("jobs", f"job_{seed}_two", shoalfs=[ours], moosefs=[100], cephfs=[50])
    lines = written("jobs", results)
    assert lines[0] == "| Drawn jobs | One writer | Two writers |"
    assert "| shoalfs, files/s | 400 | 87 |" in lines
    assert "| Ratio to MooseFS | 4.0 | 0.87 |" in lines
    assert "| Ratio to MooseFS, slowest tenth | 4.0 | 0.25 |" in lines


def test_cores_leave_out_the_program_and_count_the_leader_once(written):
    us = {"mount": 1_000, "chunkserver": 900, "mds": 100, "leader": 100, "program": 500}
    results = row("node", "load", shoalfs=[1], clear=[1], moosefs=[1])
    results = [turn | {"us": {name: {"cpu": spent} for name, spent in us.items()}} for turn in results]
    assert written("cores", results)[2] == "| loading a checkpoint | 1.0 (2.0) | 1.0 (2.0) | 1.0 (2.0) |"


def test_drawn_reads_of_the_client_are_compared_with_the_mount_of_the_peer(written):
    results = []
    for seed in range(10):
        results += row("reads", f"reads_mount_{seed}", "MiB/s", shoalfs=[50 if seed else 200], moosefs=[100])
        results += row("reads", f"reads_client_{seed}", "MiB/s", shoalfs=[400])
    assert written("reads", results)[2:-2] == [
        "| a mount | 57 | 100 | 0.57 | 0.50 | 9 of 10 |",
        "| the Python client | 400 | 100 | 4.0 | 4.0 | 0 of 10 |",
    ]


def test_fewer_microseconds_are_faster(written):
    assert (
        written("latency", row("latency", "read", "us", shoalfs=[200], moosefs=[800]))[2]
        == "| read | 200 | 800 | 4.0 |"
    )


def test_measured_libraries_replace_the_chosen_checkpoint_in_the_readme(written):
    from bench.figures import headlines, tables

    results = row("checkpoints", "checkpoints_save_a", "MiB/s", shoalfs=[300], moosefs=[100])
    results += row("checkpoints", "checkpoints_load_a", "MiB/s", shoalfs=[800], moosefs=[400])
    pages = tables.marked("checkpoints", "\n".join(written("checkpoints", results)))
    readme = headlines.updated(
        tables.marked("headlines", ""), pages + (ROOT / "docs/reference/performance.md").read_text()
    )
    assert ("| 800 | 400 |" in readme, "| 300 | 100 |" in readme, "load a checkpoint" in readme) == (True, True, False)
