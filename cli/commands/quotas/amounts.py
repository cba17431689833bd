"""The limits that the options of `shoal quota set` give. Pure."""

import re
from collections.abc import Callable, Mapping
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.process.config import ByteSize
from shoalfs.tiers.policy import seconds

NONE: Final = "none"
_FACTORS: Final = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9}


def count(text: str) -> int:
    """The number in a text such as "50M". Raises ValueError."""
    found = re.fullmatch(r"([0-9]{1,19})([kmg]?)", text.lower())
    if found is None:
        raise ValueError(f"expected a number like 5000, 200k, 50M or 1G, got {text!r}")
    return int(found[1]) * _FACTORS[found[2]]


def _or_none(parse: Callable[[str], int]) -> Callable[[str], int | None]:
    return lambda text: None if text == NONE else int(parse(text))


_OPTIONS: Final[Mapping[str, tuple[str, Callable[[str], int | None]]]] = {
    "--size": ("size_bytes", _or_none(ByteSize.parse)),
    "--files": ("files", _or_none(count)),
    "--soft-size": ("soft_size_bytes", _or_none(ByteSize.parse)),
    "--soft-files": ("soft_files", _or_none(count)),
    "--grace": ("grace_ms", lambda text: 0 if text == "0" else 1_000 * seconds(text)),
}


def changes(options: Mapping[str, str | None], number_max: int) -> dict[str, int | None]:
    """The fields of Limits that these options set; None in ``options``: it was not given. Raises UserError."""
    fields: dict[str, int | None] = {}
    for option, text in options.items():
        if text is None:
            continue
        field, parse = _OPTIONS[option]
        try:
            number = fields[field] = parse(text)
        except (ValueError, UserError) as error:
            raise UserError(f"quota set: {option}: {error}") from error
        if number is not None and number > number_max:
            raise UserError(f"quota set: {option}: {text} is too large: for no limit, use {NONE}")
    if not fields:
        raise UserError("quota set: no limit is given: add --size, --files, --soft-size or --soft-files")
    return fields
