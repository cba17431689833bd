"""`python -m bench figures` writes medians into the tables of a page, and leaves the rest of it alone."""

import pytest

from harness.programs import ROOT

PAGE = "before\n\n<!-- figures shared -->\n\n\n<!-- figures links -->\n\n\nafter\n"


@pytest.fixture
def updated(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from bench.figures import tables

    return tables.updated


def results(table, system, *values, links_rate=None):
    row = {"row": "key", "table": table, "title": "work", "unit": "MiB/s", "is_preparation": False}
    return [row | {"system": system, "value": one, "links_rate": links_rate, "setup": {"servers": 8}} for one in values]


def test_ratio_is_of_medians_and_never_of_two_runs(updated):
    page = updated(PAGE, results("shared", "shoalfs", 9_000, 100, 3_000) + results("shared", "moosefs", 1_500))
    assert "|\n| work | MiB/s | 3,000 | 1,500 | 2.00 | |\n\n<!-- figures links -->\n\n\nafter\n" in page
    assert "|\n| work | MiB/s | 50 | | | |\n\n" in updated(page, results("shared", "shoalfs", 50))


def test_limited_links_keep_the_figures_of_a_system_that_was_not_measured(updated):
    page = updated(PAGE, results("links", "moosefs", 20, links_rate=80))
    for value in (40, 60):
        page = updated(page, results("links", "shoalfs", value, links_rate=80))
    assert page.endswith("---|\n| work | MiB/s | 60 | 0.75 | 20 | 0.25 |\n\nafter\n")
