"""The pictures of the manual are those that docs/pictures.py draws, so the plot shows the current figures."""

import runpy
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def test_pictures_are_up_to_date():
    for path, draw in runpy.run_path(str(DOCS / "pictures.py"))["PICTURES"].items():
        assert (DOCS / path).read_text() == draw(), f"docs/{path} is out of date: run python docs/pictures.py"
