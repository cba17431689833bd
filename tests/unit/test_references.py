"""The reference pages say what the program does: they are those that docs/references.py writes."""

import importlib.util
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from typer.main import get_command

from shoalfs.__main__ import app
from shoalfs.process import config

DOCS = Path(__file__).resolve().parents[2] / "docs"
REMEDY = "run .venv/bin/python docs/references.py"


@pytest.fixture(scope="module")
def references():
    spec = importlib.util.spec_from_file_location("references", DOCS / "references.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("page", ["reference/commands.md", "reference/configuration.md"])
def test_page_is_as_the_program(references, page):
    assert (DOCS / page).read_text() == references.PAGES[page](), f"docs/{page} is out of date: {REMEDY}"


def commands_with_json(command, name="shoal"):
    if any("--output" in parameter.opts for parameter in command.params):
        yield name
    for inner, child in getattr(command, "commands", {}).items():
        yield from commands_with_json(child, f"{name} {inner}")


def test_keys_of_json_are_shown_for_each_command_that_prints_it(references):
    assert set(commands_with_json(get_command(app))) == references.JSON.keys()


def test_options_of_status_alone_are_not_listed_for_all_commands(references):
    common = references.commands().partition("## Options of all commands")[2].partition("\n## ")[0]
    assert "`--mds ADDRESS`" in common
    assert "--wait" not in common


def test_keys_that_are_taken_at_other_times_exist():
    tables = {field.name: field.type for field in msgspec.structs.fields(config.Config)}
    for path in config.TAKEN_ONCE | config.TAKEN_AGAIN | config.RELOADED:
        table, key = path.split(".")
        assert key in {field.name for field in msgspec.structs.fields(tables[table])}, path


def test_manual_page_has_an_entry_for_each_parameter():
    markdown = (DOCS / "reference/commands.md").read_text()
    code = "from release import manual; import sys; print(manual.page(sys.stdin.read()))"
    page = subprocess.check_output([sys.executable, "-c", code], input=markdown, text=True, cwd=DOCS.parent)
    assert page.count(".TP\n\\&\\fB") >= markdown.count("\n- `") > 0
    assert ".TP\n\\&\\fB\\-\\-mds ADDRESS\\fR\n\\&Address of a metadata node" in page
