"""Every command is found where people look for it, and help speaks no Python."""

import re
import subprocess
import sys

import pytest
import typer

from shoalfs.__main__ import app
from shoalfs.cli.table import SECTIONS


def shoal(*arguments):
    done = subprocess.run([sys.executable, "-m", "shoalfs", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_command_is_in_one_section():
    listed = [name for names in SECTIONS.values() for name in names]
    assert sorted(listed) == sorted(typer.main.get_command(app).commands)


@pytest.mark.parametrize("command", [(), ("mount",), ("gc", "brake"), ("up",), ("target", "add")])
@pytest.mark.long
def test_help_is_the_same_by_both_names_and_names_no_types(command):
    text = shoal(*command, "-h")
    assert text == shoal(*command, "--help")
    assert not re.search(r"<\w", text.replace("<=x", ""))


def test_no_command_names_a_type():
    commands = [typer.main.get_command(app)]
    for command in commands:
        commands += getattr(command, "commands", {}).values()
        assert not re.search(r" <(str|int|float|path)", command.get_help(typer.Context(command))), command.name


def test_other_programs_keep_the_help_of_typer():
    other = typer.Typer(rich_markup_mode=None)

    @other.command()
    def run(count: int = 1):
        pass

    command = typer.main.get_command(other)
    assert "--count <int>" in command.get_help(typer.Context(command))
