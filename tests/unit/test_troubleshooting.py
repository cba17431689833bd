"""docs/operations/troubleshooting.md explains messages that the program has, in the words that it has."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/operations/troubleshooting.md").read_text()
OF_OTHERS = {"Connection refused", "mount: unknown filesystem type 'shoal'", "shoal doctor"}
MESSAGES = [
    message
    for row in re.findall(r"^\| (`[^|]*) \|", PAGE, re.MULTILINE)
    for message in re.findall(r"`([^`]+)`", row)
    if message not in OF_OTHERS
]


@pytest.fixture(scope="module")
def texts():
    """All that the program may say: texts of its source, with a blank line between them."""
    found = []
    for path in [
        *ROOT.glob("src/shoalfs/*.py"),
        *(path for folder in ROOT.glob("src/shoalfs/*/") for path in folder.rglob("*.py")),
    ]:
        found += [
            node.value
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.Constant) and isinstance(node.value, str)
        ]
    return "\n\n".join(found)


def test_there_are_messages():
    assert len(MESSAGES) > 30


@pytest.mark.parametrize("message", MESSAGES)
def test_message_is_one_of_the_program(message, texts):
    """What stands for a value ("...", a number, a word in capitals) may be anything."""
    for part in re.split(r"\.\.\.|\b[A-Z]{4,}\b|\b[N0-9]\b", message):
        assert part.strip(" ,:") in texts, (
            f"the program no longer says {part!r}: correct docs/operations/troubleshooting.md"
        )
