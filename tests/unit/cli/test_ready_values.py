"""Values that pass Typer's conversion are those that it would have returned."""

import subprocess
import sys

import typer
from typer.core import TyperArgument, TyperOption

from shoalfs.__main__ import app


def parsed(command, words):
    try:
        return repr(command.make_context("shoal", list(words)).params)
    except typer.TyperException as error:
        return error.format_message()


def test_every_command_gets_the_same_values_and_errors(monkeypatch):
    commands, lines = [typer.main.get_command(app)], []
    for command in commands:
        commands += getattr(command, "commands", {}).values()
        needed = ["1" for one in command.params if isinstance(one, TyperArgument)]
        needed += [f"{one.opts[0]}=1" for one in command.params if isinstance(one, TyperOption) and one.required]
        options = [one.opts[0] for one in command.params if isinstance(one, TyperOption) and not one.is_flag]
        given = [[*needed, f"{option}={text}"] for option in options for text in ("", "-1", " \xe4 ")]
        lines += [(command, words) for words in ([], needed, *given)]
    ours = [parsed(*line) for line in lines]
    for kind in (TyperArgument, TyperOption):
        monkeypatch.delattr(kind, "process_value")
    assert len(lines) > 500
    assert ours == [parsed(*line) for line in lines]


def test_a_line_of_text_needs_no_pydantic():
    program = (
        "import sys; from shoalfs.__main__ import main; "
        "print(main(['dataset', 'create', 'no-tag', 'a', 'b']), 'pydantic' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert (done.stdout, "no tag" in done.stderr) == ("2 False\n", True)
