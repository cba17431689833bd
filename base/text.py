"""Decodes text files that people wrote in any editor. Pure."""

import codecs
from typing import Final

_WIDE: Final = (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def decode_text(data: bytes) -> str:
    """The text of a UTF-8 file, with or without a byte-order mark, with the line ends of any system. Raises ValueError,
    which says how to save the file."""
    if data.startswith(_WIDE) or b"\x00" in data[:4]:
        raise ValueError("this is UTF-16 or UTF-32: save it as UTF-8")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line}: byte 0x{data[error.start]:02x} is not valid UTF-8: save it as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")
