"""The ceilings of scale.md are the inverses of the times in performance.md."""

from bench.figures import ceilings
from bench.figures.tables import marked

from harness.programs import ROOT


def test_ceiling_is_the_inverse_of_the_time_in_brackets():
    times = marked("times", "| MiB of a checkpoint, written | 3,275 (1,953) | failed (failed) | 9 (8) |")
    assert "checkpoint | 0.50 GiB/s (3.0) | failed |\n" in ceilings.updated(marked("ceilings", "old"), times)


def test_page_has_the_ceilings_of_the_published_times():
    scale, performance = ((ROOT / f"docs/reference/{name}.md").read_text() for name in ("scale", "performance"))
    assert "<!-- figures ceilings -->" in scale
    assert ceilings.updated(scale, performance) == scale, "run `python -m bench figures --write-only`"
