"""Prints tables for people and JSON for programs on stdout.

rich omits colours by itself when NO_COLOR is set or the output is no terminal.

Names of files come from users, and those of hosts and paths from other machines. So all output uses the functions of
this module: people see control characters written out (:func:`~shoalfs.base.printable.printable`), and JSON
is Unicode.
"""

import base64
import enum
import json
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoalfs.base.printable import printable
from shoalfs.cli.readable import cell
from shoalfs.process import advice

if TYPE_CHECKING:  # rich takes a tenth of a second to load: only commands that print need it
    from rich.console import Console


_UNKNOWN = ("-", "?")
_echo = typer.echo  # noqa: TID251 - all other modules call the functions below instead


class Format(enum.StrEnum):
    TABLE = "table"
    JSON = "json"


OutputOption = Annotated[Format, typer.Option("-o", "--output", help="Print a table or JSON.")]


def add_json_flag(root: Any) -> None:
    """Give `--json` to each command below ``root`` that has an :data:`OutputOption`."""

    def chosen(context: typer.Context, is_given: bool) -> None:
        if is_given:
            context.default_map = {"output": Format.JSON}

    option = typer.Option("--json", help="The same as -o json.", callback=chosen, is_eager=True, expose_value=False)

    def model(as_json: bool = False) -> None:
        """Typer makes options only from functions."""

    model.__annotations__["as_json"] = Annotated[bool, option]
    maker = typer.Typer(add_completion=False)
    maker.command()(model)
    (flag,) = typer.main.get_command(maker).params
    commands = [root]
    for command in commands:
        commands += getattr(command, "commands", {}).values()
        if any("--output" in parameter.opts for parameter in command.params):
            command.params.append(flag)


def console() -> Console:
    """The terminal or file at stdout."""
    from rich.console import Console

    # A table that is piped must not be cut at 80 columns.
    return Console(soft_wrap=not sys.stdout.isatty(), highlight=False, width=None if sys.stdout.isatty() else 200)


def print_json(value: object) -> None:
    """Print JSON. In text that is not UTF-8, as a file name may be, U+FFFD replaces invalid bytes. The exact bytes are
    under the same key with ``_base64`` appended."""
    _echo(json.dumps(_unicode(value), indent=2))


def print_json_line(value: object) -> None:
    """As :func:`print_json`, in one line: for a stream without an end."""
    _echo(json.dumps(_unicode(value)))


class JsonList:
    """Prints a list in parts, as :func:`print_json` would print the whole."""

    def __init__(self) -> None:
        self._pending = ""

    def add(self, values: Sequence[object]) -> None:
        if values:
            _echo(f"{self._pending}," if self._pending else "[")
            self._pending = json.dumps(_unicode(values), indent=2).removeprefix("[\n").removesuffix("\n]")

    def end(self) -> None:
        _echo(f"{self._pending}\n]" if self._pending else "[]")


def print_json_list(values: Iterable[object]) -> None:
    """As :func:`print_json` of a list, without holding it in memory."""
    left, printed = iter(values), JsonList()
    while batch := list(islice(left, 1000)):
        printed.add(batch)
    printed.end()


def _unicode(value: object) -> object:
    if isinstance(value, str):
        return os.fsencode(value).decode("utf-8", "replace") if _has_bytes(value) else value
    if isinstance(value, Mapping):
        exact = {f"{key}_base64": _base64(text) for key, text in value.items() if _has_bytes(text)}
        return {key: _unicode(inner) for key, inner in value.items()} | exact
    return [_unicode(inner) for inner in value] if isinstance(value, (list, tuple)) else value


def _has_bytes(value: object) -> bool:
    """Whether this is text with bytes that are not UTF-8, as os.fsdecode returns them."""
    return isinstance(value, str) and not value.isascii() and any("\udc80" <= char <= "\udcff" for char in value)


def _base64(text: str) -> str:
    return base64.b64encode(os.fsencode(text)).decode()


def print_line(line: str = "") -> None:
    """Print one line for people on stdout."""
    _echo(printable(advice.qualified(line)))


def print_name(name: str) -> None:
    """Print a file's name for programs: its exact bytes, and a NUL."""
    _echo(os.fsencode(name) + b"\0", nl=False)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]], title: str | None = None) -> None:
    """Print a table. Columns in which every row has a number or size are right-aligned."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, title=title, title_justify="left", pad_edge=False, header_style="bold")
    shown = [[printable(str(cell)) for cell in row] for row in rows]
    for index, name in enumerate(columns):
        known = [row[index] for row in shown if row[index] not in _UNKNOWN]
        numeric = bool(known) and all(value[:1].isdigit() for value in known)
        table.add_column(name, justify="right" if numeric else "left", overflow="fold")
    for row in shown:
        table.add_row(*map(Text, row))
    console().print(table)


def print_rows(output: Format, rows: Sequence[Mapping[str, Any]], titles: Mapping[str, str]) -> None:
    """Print rows as JSON with all keys, or as a table of the keys in ``titles``."""
    if output is Format.JSON:
        print_json(rows)
    else:
        print_table(tuple(titles.values()), [[cell(key, row[key]) for key in titles] for row in rows])
