"""`python -m bench figures` writes medians into the tables of a page, and leaves the rest of it alone."""

import pytest

from harness.programs import ROOT

PAGE = "before\n\n<!-- figures shared -->\n\n\n<!-- figures links -->\n\n\nafter\n"


@pytest.fixture
def updated(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from bench.figures import tables

    return tables.updated


def results(table, system, *values, **fields):
    row = {"row": "key", "table": table, "title": "work", "unit": "MiB/s", "is_preparation": False, "profile": {}}
    row |= {"system": system, "links_rate": None, "setup": {"servers": 8}}
    return [row | fields | {"value": one} for one in values]


def test_ratio_is_of_medians_and_never_of_two_runs(updated):
    page = updated(PAGE, results("shared", "shoalfs", 9_000, 100, 3_000) + results("shared", "moosefs", 1_500))
    assert "|\n| work | MiB/s | 3,000 | 1,500 | 2.00 | |\n\n<!-- figures links -->\n\n\nafter\n" in page
    assert "|\n| work | MiB/s | 50 | | | |\n\n" in updated(page, results("shared", "shoalfs", 50))


def test_a_table_keeps_nothing_of_an_earlier_run(updated):
    page = updated(PAGE, results("links", "moosefs", 20, links_rate=80))
    page = updated(page, results("links", "shoalfs", 60, links_rate=80))
    assert page.endswith("---|\n| work | MiB/s | 60 | 0.75 | | |\n\nafter\n")


def test_fewer_seconds_are_a_ratio_above_one(updated):
    clone = {"row": "clone", "unit": "s"}
    found = results("node", "shoalfs", 2, **clone) + results("node", "moosefs", 6, **clone)
    assert updated("<!-- figures node -->\n\n", found).endswith("| `git clone` | s | 2.00 | 6.00 | 3.00 | |\n")


def test_a_sampled_run_fills_the_profile_and_no_table_of_speeds(updated):
    shares = [{"kernel": 1 - share, "Python": share} for share in (0.5, 0.05, 0.08)]
    found = [one for profile in shares for one in results("node", "shoalfs", 200, row="save", profile=profile)]
    page = updated("<!-- figures node -->\n\n\n<!-- figures profile -->\n\n", found)
    assert page.startswith("<!-- figures node -->\n\n\n<!--")
    assert page.endswith("| writing the checkpoint | 92.0 | 0.0 | 0.0 | 0.0 | 0.0 | 0.0 | 8.0 |\n")
