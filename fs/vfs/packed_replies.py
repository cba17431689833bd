"""Replies to READDIR and FETCH_FILES whose files stay packed, for the native extension. Pure."""

from dataclasses import replace
from typing import Final, cast

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.method import Message, Method
from shoalfs.mds import messages as m
from shoalfs.mds.messages import readers as r


def names_of(page: m.Listing, payload: Buffer) -> Buffer:
    """The names of a page that has either a payload or entries."""
    return payload or msgspec.msgpack.encode([(entry.cookie, entry.name, entry.inode.ino) for entry in page.entries])


class PackedFiles(Message, frozen=True):
    """As :class:`m.FetchedMany`."""

    items: msgspec.Raw


FETCH_FILES: Final = replace(cast("Method[m.FetchFiles, PackedFiles]", m.FETCH_FILES), reply=PackedFiles)
READER_FETCH: Final = replace(cast("Method[r.ReaderFetch, PackedFiles]", r.READER_FETCH), reply=PackedFiles)
