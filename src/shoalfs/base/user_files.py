"""Reads the files that people write: up to a limit, and as editors of any system save them.

All functions raise OSError, and ValueError with a text that says what to do and quotes nothing of the file.
"""

import io
import os
from typing import BinaryIO, Final

from shoalfs.base.limits import MIB

TEXT_BYTES_MAX: Final = MIB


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
    try:
        return io.TextIOWrapper(io.BytesIO(data), "utf-8-sig").read()
    except UnicodeDecodeError as error:
        raise ValueError(f"byte {error.start + 1} is not valid UTF-8: save it as UTF-8") from None
