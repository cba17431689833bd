"""Makes text of users and peers safe to print: a file's name can neither control the terminal nor add lines."""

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


def printable(text: str) -> str:
    r"""``text`` with every unsafe character escaped: ``\x1b``, ``\u202e``; a byte that is not UTF-8 as ``\xe9``. The
    result is one line: newlines are escaped, too."""
    return _UNSAFE.sub(_written_out, text)


def _written_out(found: re.Match[str]) -> str:
    code = ord(found[0])
    if 0xDC80 <= code <= 0xDCFF:
        code -= 0xDC00
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}"
