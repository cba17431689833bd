"""The classes of all commands. Their help shows arguments and options as they are typed, without Python's types."""

import re
from typing import Any, Final

from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

_TYPE: Final = re.compile(r" <([^>]*)>$")


class Command(TyperCommand):
    def format_options(self, ctx: Any, formatter: Any) -> None:
        _format_parameters(self, ctx, formatter)


class Group(TyperGroup):
    def format_options(self, ctx: Any, formatter: Any) -> None:
        _format_parameters(self, ctx, formatter)
        self.format_commands(ctx, formatter)


def _format_parameters(command: Command | Group, context: Any, formatter: Any) -> None:
    for title, kind in ("Arguments", TyperArgument), ("Options", TyperOption):
        records = (one.get_help_record(context) for one in command.get_params(context) if isinstance(one, kind))
        if rows := [(_TYPE.sub(_placeholder, name), text) for name, text in filter(None, records)]:
            with formatter.section(title):
                formatter.write_dl(rows)


def _placeholder(kind: re.Match[str]) -> str:
    if not kind.string.startswith("-"):
        return ""
    return " N" if kind[1].startswith(("int", "float")) else " TEXT"
