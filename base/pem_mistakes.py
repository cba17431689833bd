"""Names what is wrong with PEM text that OpenSSL has refused, as after a copy from a mail or a terminal. Pure."""

import base64
import binascii
import re
from typing import Final

CERTIFICATE: Final = "CERTIFICATE"
KEY: Final = "PRIVATE KEY"

_MARKER: Final = re.compile(r"-----(BEGIN|END) ([A-Z0-9 ]{1,40})-----")
_LIKE_MARKER: Final = re.compile(r"(BEGIN|END)\s[A-Z]{2}")
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/= \t]")
_AGAIN: Final = "copy the file again"


def mistake_in(text: str, wanted: str) -> str | None:
    """The first one, with its line and a remedy. It quotes nothing of a key. ``wanted``: CERTIFICATE or KEY."""
    labels: list[str] = []
    body: list[str] = []
    begun = 0  # the line of the open BEGIN
    for number, line in enumerate(map(str.rstrip, text.removeprefix("\ufeff").split("\n")), 1):
        if (marker := _MARKER.fullmatch(line)) is None:
            if _LIKE_MARKER.search(line):
                return f"line {number}: {_of_marker(line)}"
            if begun and (odd := _NOT_BASE64.search(line)):
                return f"line {number}: {odd[0]!a} is not base64: {_AGAIN}"
            if begun and not line and number <= text.rstrip().count("\n"):
                return f"line {number} is empty: remove it"
            body.append(line)
        elif marker[1] == "END" and not begun:
            return f"line {number}: this END has no BEGIN: {_AGAIN}, with its first line"
        elif not begun:
            begun, body = number, []
            labels.append(marker[2])
        elif marker.groups() != ("END", labels[-1]):
            break
        elif not _is_whole("".join(body)) and not labels[-1].startswith(("TRUSTED", "OPENSSH")):
            return f"lines {begun} to {number}: characters are missing or repeated: {_AGAIN}"
        else:
            begun = 0
    if begun:
        return f"line {begun}: this BEGIN has no END: {_AGAIN}, with its last line"
    if not any(label.endswith(wanted) and not label.startswith("OPENSSH") for label in labels):
        other = f", only BEGIN {labels[0]}" if labels else ""
        return f"it has no line BEGIN {wanted}{other}: check that it is the right file"
    return None


def _of_marker(line: str) -> str:
    if _MARKER.fullmatch(line.lstrip()):
        return "it is indented: remove the spaces before each line"
    if _MARKER.search(line):
        return "BEGIN and END need lines of their own: restore the line breaks, and remove any quotes"
    return "BEGIN and END need five plain hyphens on each side, and plain spaces: type that line again"


def _is_whole(body: str) -> bool:
    """Whether it is as long as its ASN.1 header says."""
    try:
        _, first, *rest = base64.b64decode("".join(body.split()), validate=True)
    except (binascii.Error, ValueError):
        return False
    width = first - 0x80
    return len(rest) == (first if width < 0 else width + int.from_bytes(rest[:width]))
