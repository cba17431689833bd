"""Reads a list of paths as editors and shells of any system save it."""

import codecs
import os
import re
import unicodedata
from collections.abc import Iterator
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.limits import MIB
from shoalfs.base.user_files import read_up_to
from shoalfs.host.typed_paths import SCHEME

LIST_BYTES_MAX: Final = 256 * MIB
LINES_MAX: Final = 4_000_000  # all paths are checked before the first is used, so they are kept in memory
_PATH_CHARS_MAX: Final = 4_096
_TOO_LONG: Final = "name directories instead of their files, or split the list"

_MARKS: Final = (  # UTF-32 first: its little-endian mark begins with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_UNMARKED_LE: Final = re.compile(rb"[^\0]\0[^\0]\0")  # two ASCII characters in UTF-16
_UNMARKED_BE: Final = re.compile(rb"\0[^\0]\0[^\0]")


def read_paths(source: str) -> list[str]:
    """The paths in the file ``source``, or in standard input for "-": one in each line, or each ended by NUL. Raises
    UserError if one does not exist, with the line and the likely cause."""
    try:
        with open(0 if source == "-" else source, "rb", closefd=source != "-") as file:
            text = _decoded(read_up_to(file, LIST_BYTES_MAX))
    except OSError as error:
        raise UserError(f"--from {source}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UserError(f"--from {source}: invalid {error.encoding} at byte {error.start}: save it as UTF-8") from error
    except ValueError as error:
        raise UserError(f"--from {source}: {error}: {_TOO_LONG}") from error
    end = "\0" if "\0" in text else "\n"
    if end == "\n":
        text = text.replace("\r\n", end).replace("\r", end)
    if text.count(end) > LINES_MAX:
        raise UserError(f"--from {source}: more than {LINES_MAX:,} lines: {_TOO_LONG}")
    paths = []
    for number, line in enumerate(text.split(end), 1):
        path = line.removeprefix("\ufeff")  # in any line: lists are concatenated
        if not path.strip() or (end == "\n" and path.startswith("#") and not os.path.lexists(path)):
            continue
        try:
            if not path.startswith(SCHEME):
                os.lstat(path)
        except OSError as error:
            mistakes = _mistakes(path) if len(path) <= _PATH_CHARS_MAX else ()
            cause = next((cause for meant, cause in mistakes if os.path.lexists(meant)), error.strerror)
            raise UserError(f"--from {source}, line {number}: {path[:300]!r}: {cause}") from error
        paths.append(path)
    return paths


def _decoded(data: bytes) -> str:
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return data.decode(encoding)
    if b"\n\0" in data or b"\0\n" in data or data.count(b"\0") * 2 == len(data) > 8:
        if _UNMARKED_LE.match(data):
            return data.decode("utf-16-le")
        if _UNMARKED_BE.match(data):
            return data.decode("utf-16-be")
    return os.fsdecode(data)


def _mistakes(path: str) -> Iterator[tuple[str, str]]:
    """Paths that may have been meant, each with what is wrong. None is taken: names may have such characters."""
    yield path.strip(), "the file's name has no spaces around it: remove them"
    yield path.strip().strip("\"'"), "the file's name has no quotes around it: remove them"
    yield path.replace("\\", "/"), "directories are separated by /, not by a backslash"
    yield os.path.expanduser(path), "~ is not expanded in a list: write the directory out"
    yield re.split(r"[,;\t]", path)[0].strip('"'), "the line has further columns: keep only the path"
    yield os.fsencode(path).decode("cp1252", "replace"), "the list is in Windows-1252 or Latin-1: save it as UTF-8"
    for form in ("NFC", "NFD"):
        yield unicodedata.normalize(form, path), f"the file's name is in Unicode form {form}: convert the list to it"
