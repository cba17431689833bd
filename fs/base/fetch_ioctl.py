"""The ioctl by which a program names the files that it reads next. Both ends use this module. Pure.

It is made on a directory of a mount. Its argument is paths relative to that directory, each ended by a zero byte; the
request's number holds the length, as `_IOC(_IOC_WRITE, 0xD5, 1, length)`. fs/native/core/fuse_shim.c knows the number,
too.
"""

from collections.abc import Iterable, Iterator
from typing import Final

ARGUMENT_BYTES_MAX: Final = (1 << 14) - 1  # the number has 14 bits for the length

_FETCH: Final = 0x4000_D501
_LENGTH_SHIFT: Final = 16


def calls(paths: Iterable[bytes]) -> Iterator[tuple[int, bytearray]]:
    """Number and argument of as few calls as name these paths. One that is too long for any call is left out."""
    argument = bytearray()
    for path in paths:
        if len(path) >= ARGUMENT_BYTES_MAX:
            continue
        if len(argument) + len(path) >= ARGUMENT_BYTES_MAX:
            yield _FETCH | len(argument) << _LENGTH_SHIFT, argument
            argument = bytearray()
        argument += path + b"\0"
    if argument:
        yield _FETCH | len(argument) << _LENGTH_SHIFT, argument


def paths_of(argument: bytes) -> list[bytes]:
    return argument.split(b"\0")[:-1]
