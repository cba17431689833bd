"""Names what is wrong with PEM text, as after a copy from a mail or a terminal. Pure; in linear time."""

import base64
import binascii
import re
from typing import Final

CERTIFICATE: Final = "CERTIFICATE"
KEY: Final = "PRIVATE KEY"

_MARKER: Final = re.compile(r"-----(BEGIN|END) ([A-Z0-9 ]{1,40})-----")
_LIKE_MARKER: Final = re.compile(r"(BEGIN|END)\s[A-Z]{2}")
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/= \t]")
_ENCODED: Final = re.compile(r"[A-Za-z0-9+/]{60,}")  # nearly a line of a certificate
_OF_CERTIFICATE: Final = re.compile(r"(BEGIN|END)\W{1,3}CERTIFICATE")
_BEGIN_IN_BASE64: Final = "LS0tLS1CRUdJT"
_IN_BASE64: Final = "it is in base64 as a whole, as in a secret of Kubernetes: decode it with `base64 -d`"
_USED: Final = ("CERTIFICATE", "KEY", "PARAMETERS", "CRL")  # the ends of labels that belong beside a certificate
_AGAIN: Final = "copy the file again"


def mistake_in(text: str, wanted: str) -> str | None:
    """The first one in text that OpenSSL has refused, with its line and a remedy. It quotes nothing of a key.
    ``wanted``: CERTIFICATE or KEY."""
    if text.lstrip("\ufeff \n").startswith(_BEGIN_IN_BASE64):
        return _IN_BASE64
    labels: list[str] = []
    body: list[str] = []
    begun = 0  # the line of the open BEGIN
    for number, line in enumerate(map(str.rstrip, text.removeprefix("\ufeff").rstrip().split("\n")), 1):
        if (marker := _MARKER.fullmatch(line)) is None:
            if _LIKE_MARKER.search(line):
                return f"line {number}: {_of_marker(line)}"
            if begun and (odd := _NOT_BASE64.search(line)):
                return f"line {number}: {odd[0]!a} is not base64: {_AGAIN}"
            if begun and not line:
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


def left_out_of(text: str) -> str | None:
    """The first part of a file of certificates that looks like one and that OpenSSL passes over, with its line and a
    remedy. OpenSSL takes all outside of a proper BEGIN and END for comments."""
    is_inside, end = False, 0  # the line of the last END
    for number, whole in enumerate(text.rstrip().split("\n"), 1):
        line = whole.rstrip().removeprefix("\ufeff" if number == end + 1 else "")  # where OpenSSL allows the mark
        marker = _MARKER.fullmatch(line)
        if marker and marker[1] == "BEGIN" and not is_inside:
            if not marker[2].endswith(_USED) or "PUBLIC" in marker[2]:
                return f"line {number}: BEGIN {marker[2]} is no certificate: replace it with one, or remove it"
            is_inside = True
        elif is_inside:
            is_inside, end = marker is None, number
        elif line and (cause := _of_stray(line)):
            return f"line {number}: {cause}"
    return None


def _of_stray(line: str) -> str | None:
    if _BEGIN_IN_BASE64 in line:
        return _IN_BASE64
    if "\0" in line or ("\x02" in line and "\x06" in line):  # as the tags of ASN.1
        return "this part is in DER or UTF-16: convert it to PEM with openssl, or save it as ASCII"
    if line.startswith("\ufeff-----BEGIN"):
        return "it begins with a byte order mark: remove that"
    if _OF_CERTIFICATE.search(line) and not _MARKER.fullmatch(line):
        return _of_marker(line)
    is_encoded = any(run != run.lower() and run != run.upper() for run in _ENCODED.findall(line))
    if is_encoded or _MARKER.fullmatch(line):
        return f"no proper line BEGIN {CERTIFICATE} is before it: {_AGAIN}, with its first line"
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
