"""Closes the files that a program has left open, as Python closes its own at exit.

Python flushes its files while it destroys the modules. By then a client's thread is frozen, so its files must be
closed earlier: after the last atexit handler, which may still write to them.
"""

import atexit
import gc
import io
import multiprocessing
from collections.abc import Callable, Collection
from contextlib import suppress
from multiprocessing import util as multiprocessing_util
from typing import Final

_WRAPPED: Final = ("raw", "buffer", "fileobj", "_fp")  # where io's layers, gzip, and bz2 and lzma keep their file
_LAYERS_MAX: Final = 8
_STREAM: Final = io.IOBase.__mro__[
    1
]  # the class in C from which all streams derive: no abstract class, so quick to test


class _AfterAtexit:
    """The atexit module drops its handlers when all have run, and only then freezes other threads. So the finalizer of
    a handler runs after all handlers, in whatever order they were registered."""

    def __init__(self, finish: Callable[[], None]) -> None:
        self._finish = finish

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        self._finish()


def call_at_exit(finish: Callable[[], None]) -> None:
    """Call ``finish`` when this process, or one forked from it, ends normally. It may be called more than once, and
    at the start of a child of multiprocessing."""

    def in_child(finish: Callable[[], None]) -> None:
        # Children of multiprocessing end with os._exit, which skips atexit.
        multiprocessing_util.Finalize(None, finish, exitpriority=-1000)

    atexit.register(_AfterAtexit(finish))
    multiprocessing_util.register_after_fork(finish, in_child)
    if multiprocessing.parent_process() is not None:
        in_child(finish)


def close_with_wrappers(files: Collection[io.IOBase]) -> list[OSError | ValueError]:
    """Close these files, and first the streams around them, which have bytes in their buffers. Other libraries make
    most of those, so they are looked for among all objects. Returns the errors."""
    if not files:
        return []
    streams = [one for one in gc.get_objects() if type.__subclasscheck__(_STREAM, type(one))]
    layers = [list(files)]
    while layers[-1] and len(layers) < _LAYERS_MAX:
        below = {id(one) for one in layers[-1]}
        layers.append([stream for stream in streams if _wraps(stream, below)])
    errors: list[OSError | ValueError] = []
    for layer in reversed(layers):
        for stream in layer:
            try:
                stream.close()
            except (OSError, ValueError) as error:
                errors.append(error)
    return errors


def _wraps(stream: io.IOBase, files: Collection[int]) -> bool:
    for name in _WRAPPED:
        with suppress(Exception):  # streams of any library, in any state
            if id(object.__getattribute__(stream, name)) in files:
                return True
    return False
