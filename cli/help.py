"""The layout of `shoal --help`: commands grouped by purpose, and no names of Python's types."""

import re
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import typer
from typer.core import TyperGroup

from shoalfs.cli.table import SECTIONS, all_commands

_TYPE: Final = re.compile(r" <([^>]*)>$")
_CONTEXT: Final[Any] = typer.Context.__base__  # the context class of every command, which Typer does not export


class Sections(TyperGroup):
    """The group of all commands."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = all_commands()  # type: ignore[assignment]

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        for title, rows in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name, summary) for name, (_, summary) in rows.items()])


class _WithoutTypes(_CONTEXT.formatter_class):  # type: ignore[misc]
    """Shows arguments and options as they are typed; an option with a value is followed by N or TEXT."""

    def write_dl(self, rows: Sequence[tuple[str, str]], *arguments: int, **named: int) -> None:
        super().write_dl(
            [(_TYPE.sub(partial(_placeholder, name), name), text) for name, text in rows], *arguments, **named
        )


def _placeholder(name: str, kind: re.Match[str]) -> str:
    if not name.startswith("-"):
        return ""
    return " N" if kind[1].startswith(("int", "float")) else " TEXT"


_CONTEXT.formatter_class = _WithoutTypes
