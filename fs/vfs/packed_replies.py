"""READDIR and FETCH_FILES with replies whose files stay packed, for the native extension. Pure."""

from dataclasses import replace
from typing import Final, cast

import msgspec

from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message, Method
from shoalfs.mds import messages as m


class PackedListing(Message, frozen=True):
    """As :class:`m.Listing`."""

    entries: tuple[m.DirEntry, ...]
    eof: bool
    leased: bool = False
    unleased: tuple[InodeId, ...] = ()
    names: msgspec.Raw = msgspec.Raw()
    kinds: bytes = b""

    def packed_names(self) -> bytes:
        """Leaders before 0.3.0 send entries, also if only names were requested."""
        if self.names and not self.entries:
            return bytes(self.names)
        return msgspec.msgpack.encode([(entry.cookie, entry.name, entry.inode.ino) for entry in self.entries])


class PackedFiles(Message, frozen=True):
    """As :class:`m.FetchedMany`."""

    items: msgspec.Raw


READDIR: Final = replace(cast("Method[m.ReadDir, PackedListing]", m.READDIR), reply=PackedListing)
FETCH_FILES: Final = replace(cast("Method[m.FetchFiles, PackedFiles]", m.FETCH_FILES), reply=PackedFiles)
