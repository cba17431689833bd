"""The id of a volume is the path of its directory in the cluster. Pure.

So a node needs nothing but the id to mount it, and a directory that exists already becomes a volume by being named.
In a further filesystem, the name of that and a colon come first: ``kv:/kubernetes/pvc-1``.
"""

import hashlib
import re
from typing import Final

from shoalfs.base.filesystems import FIRST
from shoalfs.base.limits import NAME_BYTES_MAX, PATH_BYTES_MAX
from shoalfs.csi.refusal import invalid, no_volume

TEXT_BYTES_MAX: Final = 128  # of names, and of all that the driver answers
_DIGEST_CHARS: Final = 40
ROOT_BYTES_MAX: Final = TEXT_BYTES_MAX - len("/_") - _DIGEST_CHARS

_PLAIN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_FILESYSTEM: Final = re.compile(r"([a-z0-9][a-z0-9_-]{0,31}):")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")


def split(text: str) -> tuple[str, str]:
    """The name of the further filesystem in an id, or "", and the rest."""
    found = _FILESYSTEM.match(text)
    return (found[1], text[found.end() :]) if found and found[1] != FIRST else ("", text)


def joined(filesystem: str, rest: str) -> str:
    return f"{filesystem}:{rest}" if filesystem else rest


def check_name(name: str) -> None:
    """Raise Refusal for an invalid name of a volume or a snapshot."""
    if not name or len(name.encode()) > TEXT_BYTES_MAX or _CONTROL.search(name):
        raise invalid(f"name: expected 1 to {TEXT_BYTES_MAX} bytes without control characters")


def of_name(root: str, name: str, filesystem: str = "") -> str:
    """The path of the volume that is made for ``name``. A name that is too long or no plain file name is replaced by
    "_" and its digest, which no plain name can be. Raises Refusal."""
    check_name(name)
    if _PLAIN.fullmatch(name) and len(joined(filesystem, f"{root}/{name}").encode()) <= TEXT_BYTES_MAX:
        return f"{root}/{name}"
    return f"{root}/_{hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_CHARS]}"


def is_relative(path: str) -> bool:
    """Whether it leads down from a directory, and is the only spelling of that."""
    return (
        len(path.encode()) < PATH_BYTES_MAX
        and "\0" not in path
        and all(name not in ("", ".", "..") and len(name.encode()) <= NAME_BYTES_MAX for name in path.split("/"))
    )


def is_id(text: str) -> bool:
    """A comma would end the mount option subdir."""
    return text == "/" or (text.startswith("/") and text.isprintable() and is_relative(text[1:]) and "," not in text)


def checked(text: str) -> str:
    """Return a volume's id. Raises Refusal for a text that no volume can have as its id."""
    if not is_id(split(text)[1]):
        raise no_volume(text)
    return text
