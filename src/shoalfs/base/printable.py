"""Makes text of users and peers safe to print: a file's name can neither control the terminal nor add lines. Pure."""

import re
from typing import Final

_UNSAFE: Final = re.compile(
    "["
    "\x00-\x1f\x7f-\x9f"  # control characters, with newline and escape
    "\u2028\u2029"  # line and paragraph separators
    "\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # marks of direction, which change the order of the text behind them
    "\ud800-\udfff"  # bytes that are not UTF-8, as os.fsdecode returns them
    "]"
)

_CHARS_MAX: Final = 10_000  # room for two paths of the greatest length
_KEPT_CHARS: Final = 400


def printable(text: str) -> str:
    r"""Return ``text`` with unsafe characters escaped: ``\x1b``, ``\u202e``; a byte that is not UTF-8 as ``\xe9``. The
    result is one line: newlines are escaped, too. Of a text of more than 10,000 characters only both ends are kept: a
    message has its subject at the beginning, and its cause at the end."""
    if len(text) > _CHARS_MAX:
        text = f"{text[:_KEPT_CHARS]} [{len(text) - 2 * _KEPT_CHARS:,} characters left out] {text[-_KEPT_CHARS:]}"
    return _UNSAFE.sub(_written_out, text)


def _written_out(found: re.Match[str]) -> str:
    code = ord(found[0])
    if 0xDC80 <= code <= 0xDCFF:
        code -= 0xDC00
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}"
