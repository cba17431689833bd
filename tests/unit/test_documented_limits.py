"""The tests that documented_limits.md names exist."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]


def test_each_limit_names_tests_that_exist():
    tables = (TESTS / "unit/documented_limits.md").read_text().partition("\n|")[2]
    names = re.findall(r"`((?:\w+/)*test_\w+(?:\.py|\*)?)`", tables)
    assert names
    for name in names:
        if name.endswith(".py"):
            source = (TESTS / name).read_text()
        else:
            assert f"def {name.removesuffix('*') if name.endswith('*') else name + '('}" in source, name
