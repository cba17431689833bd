"""What the native extension does by itself (fs/native/cache/records.h, create/creates.h), in Python: for tests
and simulations without a kernel. shim_driver.py tests the real one."""

import copy
import os
import struct
import sys
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.open_handles import OPENED_NATIVELY
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.native.interface import Copies, Part, Shown
from shoalfs.fs.native.miss_interface import UNOPENED_MAX, Known
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.messages import ROOT_CREDENTIALS, Fetched, Inode, SetAttr
from shoalfs.mds.messages.readers import READER_LOOKUP, ReaderLookup

BUFFERED_NATIVELY = 1 << 62
BUFFERED_FILES_MAX = 768
BUFFERED_BYTES_ALL_MAX = 36 << 20
VERSIONS_MAX = 4
_ATTRIBUTES = struct.Struct("=QQQQQQIIIIIIIIII")  # struct fuse_attr
_SIZE, _MTIME, _CTIME, _TIMES = 1, 4, 5, 3  # its fields; nanoseconds are so many behind the seconds


def node_of(attributes: bytes) -> int:
    """The number in a struct fuse_attr."""
    return int.from_bytes(attributes[:8], sys.byteorder)


def with_one_more(directory: bytes, made_ns: int, more: int = 1) -> tuple[bytes, int]:
    """What a directory with these attributes is like once a file was named in it, and its time."""
    fields = list(_ATTRIBUTES.unpack(directory))
    fields[_SIZE] += more
    at_ns = max(made_ns, fields[_CTIME] * 1_000_000_000 + fields[_CTIME + _TIMES] + 1)
    for seconds in (_MTIME, _CTIME):
        fields[seconds], fields[seconds + _TIMES] = divmod(at_ns, 1_000_000_000)
    return _ATTRIBUTES.pack(*fields), at_ns


@dataclass
class Grant:
    """A directory in which files are made."""

    names: set[bytes]  # those that may exist; if it is shared, those that are free
    is_shared: bool
    gid: int
    attributes: bytes | None = None
    is_over: bool = False
    made: int = 0
    kind: int = 0
    changed_ns: int = 0

    def is_free(self, name: bytes) -> bool:
        return (name in self.names) == self.is_shared

    def may_exist(self, name: bytes) -> None:
        (self.names.discard if self.is_shared else self.names.add)(name)


@dataclass
class BufferedFile:
    """The fields are those of `take_buffered` in fs/native/create/buffered_handover.c."""

    parent: int
    name: bytes
    node: int
    handle: int
    mode: int
    umask: int
    flags: int
    uid: int
    gid: int
    is_closed: bool
    made_ns: int
    written_ns: int
    data: bytes
    attributes: tuple[int | None, ...] | None = None
    directory_ns: int = 0
    is_flushed: bool = False
    is_synced: bool = False
    place: int = 0
    version: int = 0
    origin: int = 0

    def shown(self) -> tuple[int | None, ...]:
        written_ns = max(self.made_ns, self.written_ns)
        unset = (None, None, None, self.made_ns, written_ns, written_ns)
        return tuple(b if a is None else a for a, b in zip(self.attributes or unset, unset, strict=True))

    def handed_over(self) -> tuple[Any, ...]:
        """It has no hole, and was not opened again, read or preallocated."""
        fields = vars(self) | {"attributes": self.shown(), "data": b"" if self.version else self.data}
        *first, place, version, origin = fields.values()
        return *first, 0, 0, False, False, False, origin, self.directory_ns * bool(origin), 0, place, version


@dataclass
class LoadedFile:
    """Of fs/native/cache/loaded.h."""

    name: tuple[int, bytes]
    inode: Inode
    keep: bool
    data: bytes


@dataclass
class CompiledPart:
    """``believed``: whether leases may be."""

    opens: dict[int, int] = field(default_factory=dict)  # of each inode that is offered
    data: dict[int, bytes] = field(default_factory=dict)  # of those whose bytes are there
    loaded: dict[int, LoadedFile] = field(default_factory=dict)
    shown: set[int] = field(default_factory=set)
    loaded_lookups: int = 0
    loaded_opens: int = 0
    native_opens: int = 0
    watched: dict[int, bool] = field(default_factory=dict)
    used_lately: set[int] = field(default_factory=set)
    opened_lately: set[int] = field(default_factory=set)
    names: dict[tuple[int, bytes], int] = field(default_factory=dict)  # the inodes that they lead to; 0: none
    singles: set[tuple[int, bytes]] = field(default_factory=set)  # those that are leased one by one
    attributes: dict[int, bytes] = field(default_factory=dict)  # of inodes
    shared: dict[int, tuple[int, int]] = field(default_factory=dict)  # it answers nothing from these
    bare: set[int] = field(default_factory=set)
    asked: set[int] = field(default_factory=set)  # threads that have
    number: int = OPENED_NATIVELY
    granted: dict[int, Grant] = field(default_factory=dict)
    made: dict[int, BufferedFile] = field(default_factory=dict)
    unqueued: list[BufferedFile] = field(default_factory=list)  # the versions whose places Python does not know yet
    places: array = field(default_factory=lambda: array("Q", [0]))
    limit_count: int = BUFFERED_FILES_MAX
    made_count: int = 0
    owners: tuple[set[int], set[int]] | None = None
    limit_bytes: int = BUFFERED_BYTES_ALL_MAX
    inodes: list[int] = field(default_factory=list)
    take: Callable[[int, bool], None] | None = None
    known: Known | None = None
    unopened: int = UNOPENED_MAX
    last_miss: dict[tuple[int, bytes], tuple[object, bytes, bytes]] = field(default_factory=dict)
    believed: Callable[[], bool] = lambda: True

    def invalidate(self, nodes, names, parts: Part, /) -> list[tuple[int, int]]:
        ending: dict[int, int] = defaultdict(int)
        if nodes is None:
            nodes = {*self.opens, *self.attributes, *self.bare, *self.granted} - self.loaded.keys()
            nodes |= {
                node for node in self.loaded if Part.LOADED in parts or (Part.OPENS in parts and self.opens.get(node))
            }
        for node in nodes:
            ending[node] |= parts
        for parent, name in [(None, None)] if names is None else names:
            if parent is not None:
                ending[parent] |= Part.ATTRIBUTES
            if name is None:
                spared = {other for other, node in self.names.items() if node} if Part.SPARING in parts else set()
                spared -= self.singles
                self.names = {
                    other: node
                    for other, node in self.names.items()
                    if parent not in (None, other[0]) or other in spared
                }
            self.names.pop((parent, name), None)
            for node, file in self.loaded.items():
                if file.name == (parent, name) or (
                    name is None and Part.LOADED in parts and parent in (None, file.name[0])
                ):
                    ending[node] |= Part.LOADED
        return [(node, count) for node, ended in ending.items() if (count := self._end(node, Part(ended)))]

    def _end(self, node: int, parts: Part) -> int:
        if self.loaded.pop(node, None):
            parts = Part.ALL
        if Part.ATTRIBUTES in parts:
            self.attributes.pop(node, None)
        if Part.XATTRS in parts:
            self.bare.discard(node)
        if Part.GRANTED in parts and node in self.granted:
            self.granted[node].attributes = None
        if Part.OPENS not in parts:
            return 0
        self.data.pop(node, None)
        return self.opens.pop(node, 0)

    def copies(self) -> Copies:
        granted = {node: one.attributes for node, one in self.granted.items() if one.attributes and not one.is_over}
        tables = {
            Part.OPENS: self.opens,
            Part.ATTRIBUTES: self.attributes,
            Part.XATTRS: self.bare,
            Part.GRANTED: granted,
        }
        inodes, attributes = [], self.attributes | granted
        for node in set().union(*tables.values()) - self.loaded.keys():
            inodes.append((node, sum(part for part in tables if node in tables[part]), attributes.get(node, b""), 0))
        for node, file in self.loaded.items():
            lacking = Part.GRANTED if file.inode.is_bare else Part.GRANTED | Part.XATTRS
            inodes.append((node, Part.ALL - lacking, wire.attributes(file.inode), file.inode.size_bytes))
        names = [(*name, node, False) for name, node in self.names.items()]
        return inodes, names + [(*file.name, node, True) for node, file in self.loaded.items()]

    def offer(self, node: int, keep: bool, data: bytes | memoryview | None = None, is_watched: bool = False, /) -> bool:
        if node in self.loaded:
            return False
        self.watched[node] = is_watched
        self.opens.setdefault(node, 0)
        self.data.pop(node, None)
        if data is not None:
            self.data[node] = bytes(data)
        return True

    def offer_pieces(self, node: int, size_bytes: int, extents: bytes, /) -> bool:
        return False

    def opened(self) -> int:
        return self.native_opens

    def offer_name(self, parent: int, name: bytes, attributes: bytes, /) -> bool:
        if self._loaded_as(parent, name) is not None:
            return True
        self.names[parent, name] = node_of(attributes) if attributes else 0
        self.singles.discard((parent, name))
        if attributes:
            self.offer_attributes(node_of(attributes), attributes)
        return True

    def offer_single(self, parent: int, name: bytes, node: int, /) -> None:
        if self._loaded_as(parent, name) is None:
            self.names[parent, name] = node
            self.singles.add((parent, name))

    def offer_shared(self, node, attributes, is_bare, times, /) -> None:
        assert node not in self.shared
        self.shared[node] = times

    def withdraw_shared(self, node: int, /) -> tuple[int, int, float] | None:
        return self.shared.pop(node, None)

    def is_in_long_run(self, thread: int, /) -> bool:
        return False

    def set_clock(self, offset_ns: int, /) -> None:
        """The machines of these tests have right clocks."""

    def offer_attributes(self, node: int, attributes: bytes, /) -> None:
        if node not in self.granted:
            self.attributes[node] = attributes

    def offer_listed(self, parent: int, entries: list[Shown], /) -> None:
        for name, inode, _, keeps_name, keeps_attributes in entries:
            if keeps_name and keeps_attributes:
                self.offer_name(parent, name, wire.attributes(inode))

    def offer_acl(self, node: int, acl: bytes, /) -> None:
        """No simulation asks the extension for one."""

    def offer_bare(self, nodes: Sequence[int], /) -> None:
        self.bare.update(nodes)

    def listen_to(self, thread: int, /) -> int:
        return 0

    def entries_sent(self, within_s: float, /) -> bytes:
        return b""

    def has_asked(self, thread: int, since: int, /) -> bool:
        return thread in self.asked

    def lookup(self, parent: int, name: bytes) -> bytes | None:
        """struct fuse_attr of the inode that it leads to, empty if there is none; None: Python has to be asked."""
        if (node := self._loaded_as(parent, name)) is not None and self.believes():
            self.loaded_lookups += 1
            return self.stat(node)
        node = self.names.get((parent, name))
        if node is None or not self.believes():
            return None
        return b"" if node == 0 else self.stat(node)

    def stat(self, node: int) -> bytes | None:
        """struct fuse_attr; None: Python has to be asked."""
        if node in self.loaded:
            self.shown.add(node)
            return wire.attributes(self.loaded[node].inode)
        grant = self.granted.get(node)
        if grant is None:
            return self.attributes.get(node)
        return None if grant.is_over else grant.attributes

    def load(self, parent, name, inode, data_version, keep, is_bare, in_cache, data, extents, /) -> None:
        if inode.ino in self.loaded:
            self.loaded[inode.ino].data = data
        elif self._loaded_as(parent, name) is None:
            self.names.pop((parent, name), None)
            self.data.pop(inode.ino, None)
            self.watched[inode.ino] = bool(inode.watched_ns)
            self.loaded[inode.ino] = LoadedFile((parent, name), inode, keep, data)

    def _loaded_as(self, parent: int, name: bytes) -> int | None:
        return next((node for node, file in self.loaded.items() if file.name == (parent, name)), None)

    def not_loaded(self, names, with_data, /):
        names = msgspec.msgpack.decode(names)
        return (
            [ino for _, _, ino in names if not self._is_loaded(ino, with_data)],
            len(names),
            names[-1][0] if names else 0,
        )

    def load_fetched(self, parent, names, inos, left_out, items, payload, /):
        names, items, others = (
            iter(msgspec.msgpack.decode(names)),
            msgspec.msgpack.decode(items, type=list[Fetched]),
            [],
        )
        for ino, item in zip(inos, items, strict=False):
            own_parent, name, _ = next(one for one in names if one[2] == ino)
            data, payload = payload[: item.data_bytes], payload[item.data_bytes :]
            if ino in left_out or not self._load_unknown(parent or own_parent, name, item, data):
                others.append((parent or own_parent, name, msgspec.msgpack.encode(item), data))
        return len(items), others

    def _load_unknown(self, parent: int, name: bytes, item: Fetched, data: bytes) -> bool:
        inode, pages = item.inode, self.known.pages
        if not (item.leased and inode and inode.nlink and inode.is_file):
            return False
        is_known = any(inode.ino in table for table in self.known.inodes)
        if is_known or pages.get(inode.ino, inode.data_version) != inode.data_version:
            return False
        self.load(parent, name, inode, 0, inode.ino in pages, True, False, data, b"")
        return True

    def share_known(self, known: Known, /) -> None:
        self.known = known

    def show_outsiders(self, uids: tuple[int, ...], /) -> None:
        pass

    def expect_opens(self) -> None:
        self.unopened = 0

    def lease_for(self, parent: int, name: bytes):
        """None: no reader is asked."""
        known, lease = self.known, self.known.leases.get(parent)
        is_known = name in known.names.get(parent, ()) or any(parent in table for table in known.directories)
        return lease if lease and lease.index and self.believes() and not is_known else None

    def miss_ended(self, lease, parent: int, name: bytes, item: Fetched, data: bytes) -> None:
        self.last_miss = {(parent, name): (lease, msgspec.msgpack.encode(item), data)}
        ino = item.inode and item.inode.ino
        is_covered = ino not in lease.busy and self.known.invalidated.get(ino, 0) < lease.number
        if is_covered and self.lease_for(parent, name) is lease:
            self.unopened += self._load_unknown(parent, name, item, data)

    async def miss(self, call, parent: int, name: bytes) -> bytes | None:
        """As :meth:`lookup`, after a reader was asked with ``call`` if the extension would."""
        may_ask = self.lookup(parent, name) is None and self.unopened < UNOPENED_MAX
        lease = self.lease_for(parent, name) if may_ask else None
        if lease and (reply := await call(READER_LOOKUP, ReaderLookup(lease.index, parent, name, True))):
            self.miss_ended(lease, parent, name, reply.body, bytes(reply.payload))
        return self.lookup(parent, name)

    def missed_reply(self, parent: int, name: bytes, /):
        return self.last_miss.pop((parent, name), None)

    def loaded_in(self, directory: int, /) -> int:
        return sum(file.name[0] == directory for file in self.loaded.values())

    def _is_loaded(self, node: int, with_data: bool, /) -> bool:
        file = self.loaded.get(node)
        return file is not None and bool(not with_data or file.inode.extents or len(file.data) == file.inode.size_bytes)

    def unread_files(self, before_s: int, /) -> bytearray:
        unread = [node for node, file in self.loaded.items() if file.inode.atime_ns < before_s * 10**9]
        return bytearray(array("Q", unread))

    def idle_files(self, idle_s: float, bytes_max: int, /) -> bytearray:
        return bytearray()

    def loaded_bytes(self) -> int:
        return sum(350 + len(file.data) for file in self.loaded.values())

    def loaded_counts(self) -> tuple[int, int]:
        return self.loaded_lookups, self.loaded_opens

    def is_given(self, parent, name):
        return False

    def given_in(self, parent, age, count_max):
        return []

    def take_shown(self) -> list[int]:
        shown, self.shown = self.shown - self.loaded.keys(), self.shown & self.loaded.keys()
        return sorted(shown)

    def prefetch_loaded(self, parent: int, name: bytes, /) -> bool:
        return self._loaded_as(parent, name) is not None

    def opened_file(self, node: int, /):
        file = self.loaded.get(node)
        if file is None or not file.keep:
            return None
        return file.inode.data_version, *divmod(file.inode.atime_ns, 10**9), file.inode.extents, file.inode.in_cache

    def set_loaded_atime(self, node: int, atime_ns: int, /) -> bool:
        if node in self.loaded:
            self.loaded[node].inode = replace(self.loaded[node].inode, atime_ns=atime_ns)
        return node in self.loaded

    def just_opened(self) -> list[int]:
        opened, self.opened_lately = self.opened_lately, set()
        return list(opened)

    def just_used(self) -> list[int]:
        used, self.used_lately = self.used_lately, set()
        return [ino for ino in used if self.watched.get(ino)]

    def read(self, ino: InodeId) -> bytes | None:
        """All of an open file; None: Python has to be asked."""
        if (file := self.loaded.get(ino)) is not None and len(file.data) == file.inode.size_bytes:
            data, file.data = file.data, b""
            return data
        if not self.opens.get(ino) or ino not in self.data:
            return None
        return self.data[ino]

    def count_open(self) -> int:
        return sum(self.opens.values())

    def believe_until(self, boottime_s: float, /) -> None:
        pass

    def open(self, ino: InodeId) -> int | None:
        """The handle; None: Python has to be asked."""
        if ino not in self.opens and ino in self.loaded:
            self.opens[ino], self.loaded[ino].keep = 0, True
            self.loaded_opens += 1
        if ino not in self.opens:
            return None
        self.opens[ino] += 1
        self.native_opens += 1
        self.unopened = 0
        self.opened_lately.add(ino)
        self.used_lately.add(ino)
        self.number += 1
        return self.number

    def release(self, ino: InodeId) -> bool:
        if not self.opens.get(ino):
            return False
        self.opens[ino] -= 1
        self.used_lately.add(ino)
        if not self.opens[ino] and ino in self.loaded:
            del self.opens[ino]
        return True

    def believes(self) -> bool:
        return self.believed()

    # --- making files ------------------------------------------------------------------------------------------------

    def on_buffered(self, take: Callable[[int, bool], None], /) -> memoryview:
        self.take = take
        return memoryview(self.places).cast("B")

    def create_in(
        self, node: int, names: Sequence[bytes] | None, gid: int, permitted: int, acl: bytes, kind: int, /
    ) -> bool:
        if node in self.granted:
            return False
        self.attributes.pop(node, None)
        self.granted[node] = Grant(set(names or ()), names is None, gid, kind=0 if names is None else kind)
        return True

    def create_only_as(self, ids, /) -> None:
        self.owners = ids and (set(ids[0]), set(ids[1]))

    def offer_claimed(self, node: int, name: bytes, /) -> int:
        grant = self.granted[node]
        assert grant.is_shared
        if all((made.parent, made.name) != (node, name) for made in self.made.values()):
            grant.names.add(name)
        made, grant.made = grant.made, 0
        return made

    def may_exist(self, node: int, name: bytes, /) -> None:
        if node in self.granted:
            self.granted[node].may_exist(name)

    def create_no_more(self, node: int, /) -> None:
        self.granted.pop(node, None)

    def describe(self, node: int, attributes: bytes, /) -> None:
        if node in self.granted and not self.granted[node].is_over:
            self.granted[node].attributes = attributes

    def give_numbers(self, first: int, count: int, /) -> None:
        self.inodes = list(range(first, first + count))

    def numbers_left(self) -> int:
        return len(self.inodes)

    def wake_at_close(self, fd: int, /) -> bool:
        return False

    def limit_buffered(self, bytes_max: int, files_max: int, /) -> int:
        self.limit_bytes, self.limit_count = min(bytes_max, BUFFERED_BYTES_ALL_MAX), min(files_max, BUFFERED_FILES_MAX)
        return max(self.limit_bytes, self._buffered_bytes())

    def is_crowded(self) -> bool:
        return self._buffered_bytes() >= self.limit_bytes // 4 * 3 or len(self.made) >= self.limit_count // 4 * 3

    def _buffered_bytes(self) -> int:
        return sum(len(made.data) for made in self.made.values())

    def buffered_in(self, node: int, /) -> tuple[int, int]:
        if self.granted[node].is_shared or not self.made:
            return 0, 0
        return sum(made.parent == node for made in self.made.values()), self.granted[node].changed_ns

    def queue_closed(self, spared_ns: int, /) -> list[tuple[Any, ...]]:
        queued, self.unqueued = self.unqueued, []
        return [made.handed_over() for made in queued]

    def take_buffered(self, node: int, open_before_ns: int = 0, /) -> list[tuple[Any, ...]]:
        meant = [made for made in self.made.values() if node in (0, made.node, made.parent, made.origin)]
        if open_before_ns:
            meant = [made for made in meant if not made.is_closed and made.made_ns < open_before_ns]
        for made in meant:
            del self.made[made.node]
        self.unqueued = [made for made in self.unqueued if made.node in self.made]
        return [made.handed_over() for made in sorted(meant, key=lambda made: (not made.is_closed, made.place))]

    def end_committed(self, place: int, /) -> list[int]:
        ended = [made.node for made in self.made.values() if made.is_closed and made.place <= place]
        for node in ended:
            del self.made[node]
        return ended

    def _place(self, made: BufferedFile) -> None:
        made.place = self.places[0] = self.places[0] + 1
        self.made[made.node] = made
        self.unqueued.append(made)

    def _show(self, made: BufferedFile, directory: int, more: int) -> None:
        grant = self.granted[directory]
        if grant.attributes is not None:
            grant.attributes, made.directory_ns = with_one_more(grant.attributes, made.directory_ns, more)
        grant.changed_ns = max(grant.changed_ns, made.directory_ns)

    def _next_version(self, made: BufferedFile | None) -> BufferedFile | None:
        """Unlike the extension, this adds one even if nothing has followed the close."""
        grant = made and self.granted[made.parent]
        if not (made and made.is_closed and grant.kind and not grant.is_over and self.believes()):
            return None
        if made.version == VERSIONS_MAX:
            return None
        later = copy.copy(made)
        later.version += 1
        later.attributes = (*made.shown()[:-1], max(time.time_ns(), made.shown()[-1] + 1))
        return later

    def chmod(self, node: int, mode: int) -> bool:
        """False: Python has to be asked."""
        if (later := self._next_version(self.made.get(node))) is not None:
            later.attributes = (mode, *later.attributes[1:])
            self._place(later)
        return later is not None

    def rename(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> bool:
        """False: Python has to be asked."""
        made = next((made for made in self.made.values() if (made.parent, made.name) == (parent, name)), None)
        later, to = self._next_version(made), self.granted.get(new_parent)
        if later is None or to is None or to.is_over or not to.is_free(new_name):
            return False
        if new_parent != parent and (to.kind != self.granted[parent].kind or made.origin):
            return False
        self.granted[parent].names.discard(name)
        to.may_exist(new_name)
        self.names.pop((new_parent, new_name), None)
        later.parent, later.name, later.directory_ns = new_parent, new_name, later.attributes[-1]
        if new_parent != parent:
            later.origin = parent
            self._show(later, parent, -1)
        self._show(later, new_parent, int(new_parent != parent))
        later.attributes = (*later.attributes[:-1], later.directory_ns)
        self._place(later)
        return True

    def create(self, parent: int, name: bytes, uid: int = 0, flags: int = os.O_RDWR) -> BufferedFile | None:
        """A new file; None: Python has to be asked."""
        grant = self.granted.get(parent)
        numbers = self.inodes if grant is not None and grant.is_free(name) else []
        is_full = len(self.made) >= self.limit_count or self._buffered_bytes() >= self.limit_bytes
        is_ample = self.owners is None or (uid in self.owners[0] and uid in self.owners[1])
        if not numbers or not is_ample or grant.is_over or not self.believes() or is_full:
            self.give_name(parent, name, appears=True)
            return None
        grant.may_exist(name)
        grant.made += 1
        self.names.pop((parent, name), None)
        self.number += 1
        handle, now_ns = self.number - OPENED_NATIVELY | BUFFERED_NATIVELY, time.time_ns()
        node = numbers.pop(0)
        made = BufferedFile(
            parent, name, node, handle, 0o644, 0o22, flags | os.O_CREAT, uid, uid, False, now_ns, 0, b""
        )
        made.directory_ns = now_ns
        self.made[node] = made
        self.made_count += 1
        self._show(made, parent, 1)
        return made

    def write(self, node: int, data: bytes) -> bool:
        """Behind what is there. False: Python has to be asked."""
        made = self.made.get(node)
        if made is None or made.is_closed:
            return False
        if self._buffered_bytes() + len(data) > self.limit_bytes:
            self.give(node)
            return False
        made.data, made.written_ns = made.data + data, time.time_ns()
        return True

    def close(self, node: int) -> bool:
        made = self.made.get(node)
        if made is None or made.is_closed:
            return False
        made.is_closed = made.is_flushed = True
        self._place(made)
        return True

    def denies(self, parent: int, name: bytes) -> bool:
        """There is no such name. False: Python has to be asked."""
        grant = self.granted.get(parent)
        is_free = grant is not None and not grant.is_shared and grant.is_free(name)
        if not is_free or grant.is_over or not self.believes():
            self.give_name(parent, name)
            return False
        return True

    def give(self, node: int = 0, *, changes: bool = False) -> None:
        """Before Python carries out a request that concerns this file, this directory, or (0) everything; ``changes``:
        who may make files in it, perhaps."""
        grant = self.granted.get(node)
        if grant is not None and changes:
            grant.is_over = True
        if self.take is not None and (self.made or grant is not None):
            self.take(node, grant is not None and grant.is_over)

    def give_name(self, parent: int, name: bytes, *, appears: bool = False) -> None:
        """The same, of a name."""
        grant = self.granted.get(parent)
        for made in list(self.made.values()):
            if (made.parent, made.name) == (parent, name):
                self.give(made.node)
        if grant is not None and appears:
            grant.may_exist(name)


class Programs:
    """What programs do to files of one mount, by way of the native extension: it answers, or takes the request to
    Python."""

    def __init__(self, vfs: Vfs, compiled: CompiledPart) -> None:
        self._vfs = vfs
        self._compiled = compiled
        self._nodes: dict[int, InodeId] = {}  # of handles that were made natively

    async def create(self, parent: InodeId, name: bytes, flags: int) -> tuple[InodeId, int]:
        """The inode and the handle. Raises ShoalError, as all do."""
        if parent in self._vfs._cache.shared.claimable and not self._compiled.denies(parent, name):
            await self._vfs.lookup_or_none(ROOT_CREDENTIALS, parent, name)
        made = self._compiled.create(parent, name, flags=flags)
        if made is not None:
            self._nodes[made.handle] = InodeId(made.node)
            return InodeId(made.node), made.handle
        inode, number, _ = await self._vfs.create(ROOT_CREDENTIALS, parent, name, 0o644, flags | os.O_CREAT)
        return inode.ino, number

    async def write(self, number: int, data: bytes) -> None:
        """To an empty file."""
        node = self._nodes.get(number)
        if node is None or not self._compiled.write(node, data):
            await self._vfs.files.write(number, 0, data)

    async def close(self, number: int) -> None:
        node = self._nodes.pop(number, None)
        if node is None or not self._compiled.close(node):
            await self._vfs.files.flush(number)
            await self._vfs.files.release(number)

    async def fsync(self, number: int) -> None:
        if (made := self._compiled.made.get(self._nodes.get(number, 0))) is not None:
            made.is_synced = True
            self._compiled.give(made.node)
        await self._vfs.files.fsync(number)

    async def fsyncdir(self, directory: InodeId) -> None:
        self._compiled.give(directory)
        await self._vfs.fsyncdir(self._vfs.opendir(ROOT_CREDENTIALS, directory))

    async def unlink(self, parent: InodeId, name: bytes) -> None:
        self._compiled.give_name(parent, name)
        if (run := self._vfs.begin_unlinks(ROOT_CREDENTIALS, parent)) is not None and run.unlink(name):
            self._vfs.files.forget_removed(*run.end())
        else:
            await self._vfs.unlink(ROOT_CREDENTIALS, parent, name)

    async def mkdir(self, parent: InodeId, name: bytes, mode: int = 0o755) -> InodeId:
        self._compiled.give_name(parent, name, appears=True)
        return (await self._vfs.mkdir(ROOT_CREDENTIALS, parent, name, mode)).ino

    async def symlink(self, parent: InodeId, name: bytes, target: bytes) -> InodeId:
        self._compiled.give_name(parent, name, appears=True)
        return (await self._vfs.symlink(ROOT_CREDENTIALS, parent, name, target)).ino

    async def link(self, ino: InodeId, parent: InodeId, name: bytes) -> None:
        self._compiled.give_name(parent, name, appears=True)
        self._compiled.give(ino)
        await self._vfs.link(ROOT_CREDENTIALS, ino, parent, name)

    async def rmdir(self, parent: InodeId, name: bytes) -> None:
        self._compiled.give()
        if not self._vfs.rmdir_now(ROOT_CREDENTIALS, parent, name):
            await self._vfs.rmdir(ROOT_CREDENTIALS, parent, name)

    async def rename(self, parent: InodeId, name: bytes, new_parent: InodeId, new_name: bytes) -> None:
        if self._compiled.rename(parent, name, new_parent, new_name):
            return
        self._compiled.give_name(parent, name)
        self._compiled.give_name(new_parent, new_name, appears=True)
        await self._vfs.rename(ROOT_CREDENTIALS, parent, name, new_parent, new_name, 0)

    async def chmod(self, ino: InodeId, mode: int) -> None:
        if self._compiled.chmod(ino, mode):
            return
        self._compiled.give(ino, changes=True)
        await self._vfs.attributes.setattr(SetAttr(ROOT_CREDENTIALS, ino, mode=mode))

    async def lookup(self, parent: InodeId, name: bytes) -> InodeId | None:
        if self._compiled.denies(parent, name):
            return None
        inode = await self._vfs.lookup_or_none(ROOT_CREDENTIALS, parent, name)
        return None if inode is None else inode.ino

    async def getattr(self, ino: InodeId) -> Inode:
        if (grant := self._compiled.granted.get(ino)) is None or grant.is_shared or grant.is_over:
            self._compiled.give(ino)
        return await self._vfs.attributes.getattr(ino)
