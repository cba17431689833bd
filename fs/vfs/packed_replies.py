"""Replies to READDIR and FETCH_FILES whose files stay packed, for the native extension. Pure."""

from dataclasses import replace
from typing import Final, cast

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.method import Message, Method
from shoalfs.mds import messages as m


def names_of(page: m.Listing, payload: Buffer) -> Buffer:
    """The names of a page that has either a payload or entries."""
    names = payload[: len(payload) - page.files_payload_bytes]
    return names or msgspec.msgpack.encode([(entry.cookie, entry.name, entry.inode.ino) for entry in page.entries])


class PackedFiles(Message, frozen=True):
    """As :class:`m.FetchedMany`."""

    items: msgspec.Raw
    relayed: tuple[m.InlineBatch, ...] = ()


FETCH_FILES: Final = replace(cast("Method[m.FetchFiles, PackedFiles]", m.FETCH_FILES), reply=PackedFiles)

_ITEMS: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_FILES: Final = msgspec.msgpack.Decoder(PackedFiles)

Files = tuple[PackedFiles, memoryview]


def files_of(page: m.Listing, payload: memoryview) -> Files | None:
    """Those that have come with their names."""
    return (_FILES.decode(page.files), payload[len(payload) - page.files_payload_bytes :]) if page.files else None


def count_of(files: PackedFiles) -> int:
    return len(_ITEMS.decode(files.items))
