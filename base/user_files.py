"""Reads the files that people write: up to a limit, and as editors of any system save them.

All functions raise OSError, and ValueError with a text that says what to do and quotes nothing of the file.
"""

import codecs
import os
from typing import BinaryIO, Final

from shoalfs.base.limits import MIB

TEXT_BYTES_MAX: Final = MIB
_WIDE_MARKS: Final = (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def read_up_to(file: BinaryIO, bytes_max: int) -> bytes:
    """All of the file, which may be a pipe. ``bytes_max``: whole MiB."""
    data = bytearray()
    is_too_large = os.fstat(file.fileno()).st_size > bytes_max
    while not is_too_large and (more := file.read(MIB)):
        data += more
        is_too_large = len(data) > bytes_max
    if is_too_large:
        raise ValueError(f"larger than {bytes_max // MIB} MiB")
    return bytes(data)


def read_text(path: str) -> str:
    """The text of a UTF-8 file, with or without a byte-order mark, with "\\n" for the line ends of any system."""
    with open(path, "rb") as file:
        try:
            data = read_up_to(file, TEXT_BYTES_MAX)
        except ValueError as error:
            raise ValueError(f"{error}: check that this is the right file") from None
    refuse_wide(data)
    data = data.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line}: byte 0x{data[error.start]:02x} is not valid UTF-8: save it as UTF-8") from None


def refuse_wide(beginning: bytes) -> None:
    """Raise ValueError if a file that must be in UTF-8 begins as UTF-16 or UTF-32 does.

    Windows PowerShell writes UTF-16 when it redirects output.
    """
    if beginning.startswith(_WIDE_MARKS) or b"\x00" in beginning[:4]:
        raise ValueError("this is UTF-16 or UTF-32: save it as UTF-8")
