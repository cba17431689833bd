"""The limits of a quota as they are typed, and as they are repeated to the user."""

from collections.abc import Callable, Mapping
from typing import Final

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.cli import readable
from shoalfs.cli.options import parsed
from shoalfs.mds.messages import LIMIT_MAX, Limits

_OPTIONS: Final[Mapping[str, tuple[str, Callable[[str], int]]]] = {
    "--size": ("size_bytes", values.size_bytes),
    "--files": ("files", values.count),
    "--soft-size": ("soft_size_bytes", values.size_bytes),
    "--soft-files": ("soft_files", values.count),
    "--grace": ("grace_ms", values.retention_ms),
}
_TIME_UNITS: Final = (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1))


def read(options: Mapping[str, str | None], *, is_strict: bool) -> tuple[dict[str, int | None], list[str]]:
    """The fields of Limits that these options set, and warnings; None in ``options``: it was not given.

    Other quota tools read 0 as no limit, and a size without a unit as KiB or GiB. Scripts rely on what both mean here,
    so they only get a warning, unless ``is_strict``. Raises UserError.
    """
    fields: dict[str, int | None] = {}
    warnings = []
    for option, text in options.items():
        if text is None:
            continue
        field, parse = _OPTIONS[option]
        if field != "grace_ms" and values.is_none(text):
            fields[field] = None
            continue
        number = fields[field] = parsed(f"quota set: {option}", text, parse)
        if number > LIMIT_MAX:
            raise UserError(f"quota set: {option}: {text} is too large: for no limit, use unlimited")
        if field != "grace_ms" and (doubt := _doubt(text, number, is_size=field.endswith("_bytes"))):
            if is_strict:
                raise UserError(f"quota set: {option} {text} {doubt}")
            warnings.append(f"warning: {option} {text} {doubt}")
    if not fields:
        raise UserError("quota set: no limit is given: add --size, --files, --soft-size or --soft-files")
    return fields, warnings


def _doubt(text: str, number: int, *, is_size: bool) -> str:
    if not text.strip()[-1].isdigit():
        return ""
    if not number:
        return "allows nothing: for no limit, use unlimited" + "; to allow nothing, 0B" * is_size
    return f"has no unit, and means {readable.size(number)}: add one, such as B or GiB" * is_size


def as_text(limits: Limits) -> str:
    """Format limits, as in "size 10.0 TiB (soft 9.0 TiB), files unlimited, grace 3d"."""

    def pair(hard: int | None, soft: int | None, shown: Callable[[int], str]) -> str:
        return ("unlimited" if hard is None else shown(hard)) + ("" if soft is None else f" (soft {shown(soft)})")

    text = f"size {pair(limits.size_bytes, limits.soft_size_bytes, readable.size)}, "
    text += f"files {pair(limits.files, limits.soft_files, str)}"
    unit, unit_ms = next(one for one in _TIME_UNITS if not limits.grace_ms % one[1])
    is_soft = (limits.soft_size_bytes, limits.soft_files) != (None, None)
    return text + f", grace {limits.grace_ms // unit_ms}{unit}" * (is_soft or limits.grace_ms != Limits().grace_ms)
