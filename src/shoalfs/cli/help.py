"""The classes of all commands. Their help shows arguments and options as they are typed, without Python's types.

They refuse an empty name of a place or an owner: it comes from an unset variable, and would stand for the default.
"""

import re
from typing import Any, Final

from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

from shoalfs.base.errors import UserError

_TYPE: Final = re.compile(r" <([^>]*)>$")
_NEVER_EMPTY: Final = re.compile(
    r"\b(BUCKET|CLUSTER|DIR|FILE|GROUP|ID|MNT|NAME|NEW|PATH|PATTERN|SOURCE|TARGET|URL|USER)\b"
)
_SYNONYMS: Final = {"delete": "remove", "rm": "remove", "ls": "list"}  # in a group that has only the latter
_GUESSES: Final = {
    "df": "use `df -h MNT` for the free space, `shoal du PATH` for a directory, or `shoal status` for the pools",
    "help": "use `shoal --help`, or `shoal COMMAND --help`",
    "unmount": "use `shoal umount`",
    "snapshot rollback": "use `shoal snapshot restore DIR NAME --delete`",
    "snapshot revert": "use `shoal snapshot restore DIR NAME --delete`",
    "trash empty": "use `shoal trash purge`",
}
"""Commands of other filesystems, with what to do here."""


class Command(TyperCommand):
    def invoke(self, ctx: Any) -> Any:
        for one in self.params:
            value = ctx.params.get(one.name)
            is_empty = "" in value if isinstance(value, list | tuple) else value == ""
            is_guarded = one.name == "mds" or _NEVER_EMPTY.search(one.metavar or "")
            if is_empty and is_guarded and ctx.get_parameter_source(one.name).name == "COMMANDLINE":
                name = one.opts[0] if isinstance(one, TyperOption) else one.metavar
                command = ctx.command_path.partition(" ")[2]
                raise UserError(f"{command}: {name} is empty, as from a variable that is not set: give a value")
        return super().invoke(ctx)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        _format_parameters(self, ctx, formatter)


class Group(TyperGroup):
    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in list(self.commands) and not ctx.resilient_parsing:
            if (synonym := _SYNONYMS.get(args[0])) in list(self.commands):
                return super().resolve_command(ctx, [str(synonym), *args[1:]])
            if advice := _GUESSES.get(typed := " ".join([*ctx.command_path.split()[1:], args[0]])):
                raise UserError(f"no such command '{typed}': {advice}")
        return super().resolve_command(ctx, args)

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
