"""`python -m bench peers` gives further turns to the cells that vary, and to no others."""

from harness.programs import ROOT


def test_cell_that_varies_gets_two_more_turns_with_the_rows_that_make_its_files(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from bench.peers.measuring import Result
    from bench.peers.rows import Row
    from bench.peers.turns import turns

    row = Row("", "files", print, {})
    rows = {
        "input": row._replace(is_input=True),
        "write": row._replace(needs=("input",)),
        "copy": row._replace(needs=("write",)),
        "read": row._replace(needs=("copy",)),
        "other": row,
    }
    outliers = {(1, "read", "a"): 140, (1, "other", "a"): 130, (0, "other", "b"): 60}
    results, taken = {key: {} for key in rows}, []
    for turn in turns(rows, ["a", "b"], 3, results):
        taken.append(turn)
        results[turn[1]].setdefault(turn[2], []).append(Result(outliers.get(turn, 100), 1, {}))

    assert [turn for turn in taken if turn[1] == "input"] == [(0, "input", "a"), (0, "input", "b")]
    further = [("write", "a"), ("copy", "a"), ("read", "a"), ("other", "b")]
    assert taken[10 + 8 + 8 :] == [(number, *cell) for number in (3, 4) for cell in further]
