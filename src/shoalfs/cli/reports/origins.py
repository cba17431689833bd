"""Every value of a configuration, and where it comes from: the environment, the file, or the default."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, Final

import msgspec

from shoalfs.process.config import by_key, parse, read_tables, render_value
from shoalfs.process.log_format import FORMAT_ENV, LEVEL_ENV

_OVERRIDES: Final = {"log.level": ("--log-level", LEVEL_ENV), "log.format": ("--log-format", FORMAT_ENV)}


def describe(path: str | None, environ: Mapping[str, str]) -> list[dict[str, Any]]:
    """One entry for each key of the configuration. Keys of an entry are only ever added. Raises UserError."""
    tables = {} if path is None else read_tables(path)
    rows = []
    for key, value in by_key(parse(tables, path or "")).items():
        table, name = key.split(".")
        origin = path if name in tables.get(table, {}) else "default"
        option, variable = _OVERRIDES.get(key, ("", ""))
        if environ.get(variable):
            value, origin = environ[variable], f"{option} or {variable}"
        rows.append({"key": key, "value": _plain(value), "origin": origin})
    return rows


def as_toml(rows: Sequence[Mapping[str, Any]], *, with_origin: bool) -> Iterator[str]:
    """Lines of a file that gives the same configuration."""
    for table, of_table in groupby(rows, lambda row: row["key"].split(".")[0]):
        yield f"[{table}]"
        for row in of_table:
            name = row["key"].split(".")[1]
            line = f"# {name} is not set" if row["value"] is None else f"{name} = {render_value(row['value'])}"
            yield f"{line:48}  # {row['origin']}" if with_origin else line
        yield ""


def _plain(value: object) -> object:
    """A table in a list has only the keys that are set."""
    if isinstance(value, msgspec.Struct):
        return {key: inner for key, inner in msgspec.structs.asdict(value).items() if inner not in (None, "")}
    return [_plain(inner) for inner in value] if isinstance(value, tuple) else value
