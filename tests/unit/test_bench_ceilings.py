"""The ceilings of scale.md and the table of the README follow from performance.md."""

from bench.figures import ceilings, headlines
from bench.figures.tables import marked

from harness.programs import ROOT


def test_ceiling_is_the_inverse_of_the_time_in_brackets():
    times = marked("times", "| MiB of a checkpoint, written | 3,275 (1,953) | failed (failed) | 9 (8) |")
    assert "checkpoint | 0.50 GiB/s (3.0) | failed |\n" in ceilings.updated(marked("ceilings", "old"), times)


def test_page_has_the_ceilings_of_the_published_times():
    scale, performance = ((ROOT / f"docs/reference/{name}.md").read_text() for name in ("scale", "performance"))
    assert "<!-- figures ceilings -->" in scale
    assert ceilings.updated(scale, performance) == scale, "run `python -m bench figures --write-only`"


def test_readme_has_the_published_figures():
    readme, performance = ((ROOT / name).read_text() for name in ("README.md", "docs/reference/performance.md"))
    performance += (ROOT / "docs/reference/programs.md").read_text()
    assert "<!-- figures headlines -->" in readme
    assert headlines.updated(readme, performance) == readme, "run `python -m bench figures --write-only`"
