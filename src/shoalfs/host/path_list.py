"""Reads a list of paths in the encoding of file names, with the line ends of any system."""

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
_UTF_16_LINE: Final = re.compile(rb"\0?(?:[^\0\n]\0){1,4096}\n")
_TOO_LONG: Final = "name directories instead of their files, or split the list"


def read_paths(source: str) -> list[str]:
    """The paths in the file ``source``, or in standard input for "-": one in each line, or each ended by NUL. Raises
    UserError if one does not exist, with the line and the likely cause."""
    lines, has_comments = _read_lines("--from", source)
    paths = []
    for number, path in lines:
        if has_comments and path.startswith("#") and not os.path.lexists(path):
            continue
        try:
            if not path.startswith(SCHEME):
                os.lstat(path)
        except OSError as error:
            mistakes = _mistakes(path) if len(path) <= _PATH_CHARS_MAX else ()
            cause = next((cause for meant, cause in mistakes if os.path.lexists(meant)), error.strerror)
            if not path.isprintable():
                cause = f"{cause}: the list must have the bytes of the names, which usually means UTF-8"
            raise UserError(f"--from {source}, line {number}: {path[:300]!r}: {cause}") from error
        paths.append(path)
    return paths


def read_paths_below(source: str, top: str) -> list[bytes]:
    """As :func:`read_paths`, but relative to the directory or URL ``top``, and they need not exist. Absolute paths must
    begin with ``top``. Raises UserError."""
    tops = (top,) if "://" in top else (os.path.abspath(top), os.path.realpath(top))
    prefixes, paths = [os.path.join(one, "") for one in tops], []
    for number, path in _read_lines("--files-from", source)[0]:
        prefix = next((one for one in prefixes if f"{path}/".startswith(one)), "")
        names = [name for name in path[len(prefix) :].split("/") if name not in ("", ".")]
        if ".." in names or (path.startswith("/") and not prefix):
            cause = f"it is not below {top}: write it from the top of that, without '..'"
        elif not names:
            cause = "it stands for all of the source: remove the line, as `find -mindepth 1` does"
        elif len(path) > _PATH_CHARS_MAX:
            cause = "it is too long: end each path with a newline or with NUL"
        else:
            paths.append(os.fsencode("/".join(names)))
            continue
        raise UserError(f"--files-from {source}, line {number}: {path[:300]!r}: {cause}")
    return paths


def likely_mistake(path: bytes) -> str:
    """What to do about a path of :func:`read_paths_below` that does not exist. Only its form is looked at."""
    text = os.fsdecode(path)
    causes = (f"perhaps {cause}" for meant, cause in _mistakes(text) if meant != text)
    return next(causes, "write it from the top of the source")


def _read_lines(option: str, source: str) -> tuple[Iterator[tuple[int, str]], bool]:
    """The lines that are not blank, with their numbers; and whether they end with newlines. Raises UserError."""
    try:
        with open(0 if source == "-" else source, "rb", closefd=source != "-") as file:
            data = read_up_to(file, LIST_BYTES_MAX)
    except OSError as error:
        raise UserError(f"{option} {source}: {error.strerror}") from error
    except ValueError as error:
        raise UserError(f"{option} {source}: {error}: {_TOO_LONG}") from error
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or _UTF_16_LINE.match(data):
        raise UserError(f"{option} {source}: it is in UTF-16: convert it with `iconv -f UTF-16 -t UTF-8`")
    text = os.fsdecode(data)
    end = "\0" if "\0" in text else "\n"
    if end == "\n":
        text = text.replace("\r\n", end).replace("\r", end)
    if text.count(end) > LINES_MAX:
        raise UserError(f"{option} {source}: more than {LINES_MAX:,} lines: {_TOO_LONG}")
    lines = (line.removeprefix("\ufeff") for line in text.split(end))  # in any line: lists are concatenated
    return ((number, line) for number, line in enumerate(lines, 1) if line.strip()), end == "\n"


def _mistakes(path: str) -> Iterator[tuple[str, str]]:
    """Paths that may have been meant, each with what is wrong. None is taken: names may have such characters."""
    yield path.strip(), "the file's name has no spaces around it: remove them"
    yield path.strip().strip("\"'"), "the file's name has no quotes around it: remove them"
    yield path.replace("\\", "/"), "directories are separated by /, not by a backslash"
    yield os.path.expanduser(path), "~ is not expanded in a list: write the directory out"
    yield re.split(r"[,;\t]", path)[0].strip('"'), "the line has further columns: keep only the path"
    for form in ("NFC", "NFD"):
        yield unicodedata.normalize(form, path), f"the file's name is in Unicode form {form}: convert the list to it"
