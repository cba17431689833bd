"""Skips Typer's conversion for values that already have the right type.

Typer converts with pydantic, whose import takes about 0.1 s. Most command lines have only text, and
defaults for the rest.
"""

from collections.abc import Callable
from functools import cache, partialmethod
from types import UnionType
from typing import Any, Final, get_args, get_type_hints

from typer.core import TyperArgument, TyperOption

_hints_of: Final = cache(get_type_hints)


def pass_ready_values() -> None:
    """For all commands of this process, because Typer adds options of its own to each."""
    kinds: tuple[Any, ...] = TyperArgument, TyperOption
    for kind in kinds:
        kind.process_value = partialmethod(_process, kind.process_value)


def _process(parameter: Any, convert: Callable[..., object], context: Any, value: object) -> object:
    hint = _hints_of(context.command.callback).get(parameter.name) if context.command.callback else None
    kinds = get_args(hint) if isinstance(hint, UnionType) else (hint,)
    if value is None and not parameter.required:
        value = () if parameter.multiple or parameter.nargs == -1 else None
    elif list[str] in kinds and isinstance(value, list | tuple) and value:
        value = list(value)
    elif value is None or type(value) not in kinds:  # a number that the user typed is text, so its range is checked
        return convert(parameter, context, value)
    return value if parameter.callback is None else parameter.callback(context, parameter, value)
