"""What the native extension and Python say to each other. Pure."""

import os
from collections.abc import Callable, Sequence
from mmap import mmap
from typing import Any, NamedTuple, Protocol, TypeAlias

from shoalfs.base.ids import InodeId
from shoalfs.fs.native.read_interface import Reads
from shoalfs.mds import messages as m

Shown: TypeAlias = tuple[bytes, m.Inode, int, bool, bool]
"""An entry as the kernel receives it: the name, the inode as programs here see it, the cookie, and whether the kernel
may keep the name and the attributes while leases last."""

OpenedFile: TypeAlias = tuple[int, int, int, int, int]
"""Of a loaded file: its data version, seconds and nanoseconds of its access time, its extents, and ``in_cache``."""

References: TypeAlias = tuple[int, int, int, int, int, int]
"""A file, how often it was named to the kernel, its size, seconds and nanoseconds of its mtime, its data version."""

_NOTHING_SET = (None,) * 6


class Made(NamedTuple):
    """A file that the native extension made: the fields of `take_made` in `fs/native/create/made_handover.c`."""

    parent_node: int
    name: bytes
    ino: InodeId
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
    attributes: tuple[int | None, int | None, int | None, int | None, int | None, int | None] | None

    def request(self, parent: InodeId) -> m.Create:
        """What a program asked for. Its user needs no supplementary group to create a file there."""
        who = m.Credentials(self.uid, self.gid, ())
        return m.Create(
            who,
            parent,
            self.name,
            self.mode,
            exclusive=bool(self.flags & os.O_EXCL),
            umask=self.umask,
            attributes=None if self.attributes is None else m.NewAttributes(*self.attributes),
        )

    def whole_request(self, parent: InodeId) -> m.Create:
        """As :meth:`request`, of a closed file: with its number, its bytes, and the times that programs have seen."""
        mode, uid, gid, atime_ns, mtime_ns, ctime_ns = self.attributes or _NOTHING_SET
        written_ns = max(self.made_ns, self.written_ns)
        given = m.NewAttributes(
            mode,
            uid,
            gid,
            self.made_ns if atime_ns is None else atime_ns,
            written_ns if mtime_ns is None else mtime_ns,
            written_ns if ctime_ns is None else ctime_ns,
        )
        who = m.Credentials(self.uid, self.gid, ())
        return m.Create(who, parent, self.name, self.mode, True, self.umask, self.ino, self.data, attributes=given)


class Opens(Protocol):
    """``opens.c``. The docstrings of all these functions are in the C files."""

    def offer(self, node: int, keep: bool, data: bytes | memoryview | None = None, /) -> bool: ...

    def withdraw(self, node: int, /) -> int: ...

    def withdraw_all(self) -> list[tuple[int, int]]: ...

    def just_opened(self) -> list[int]: ...

    def any_open(self) -> bool: ...


class Names(Protocol):
    """``names.c``: names, and the attributes of inodes."""

    def offer_name(self, parent: int, name: bytes, attributes: bytes, /) -> bool: ...

    def offer_attributes(self, node: int, attributes: bytes, /) -> None: ...

    def offer_listed(self, parent: int, entries: list[Shown], /) -> None: ...

    def withdraw_name(self, parent: int, name: bytes, /) -> None: ...

    def withdraw_names(self, parent: int, /) -> None: ...

    def withdraw_attributes(self, node: int, /) -> None: ...

    def withdraw_all_names(self) -> None: ...


class Bare(Protocol):
    """``bare.c``: inodes without extended attributes."""

    def offer_bare(self, nodes: Sequence[int], /) -> None: ...

    def withdraw_bare(self, node: int, /) -> None: ...

    def withdraw_all_bare(self) -> None: ...


class Unloading(Protocol):
    """``loaded.c`` and ``loaded_requests.c``, for the parts that keep loaded files current."""

    def unload(self, node: int, /) -> None: ...

    def unload_name(self, parent: int, name: bytes | None, /) -> None: ...

    def unload_unread(self, before_s: int, /) -> None: ...

    def unload_all(self) -> list[int]: ...

    def opened_file(self, node: int, /) -> OpenedFile | None: ...

    def set_loaded_atime(self, node: int, atime_ns: int, /) -> None: ...


class Loading(Protocol):
    """The same, for the part that loads them."""

    def load(
        self,
        parent: int,
        name: bytes,
        inode: m.Inode,
        data_version: int,
        keep: bool,
        is_bare: bool,
        in_cache: bool,
        data: bytes,
        extents: bytes,
        /,
    ) -> None: ...

    def not_loaded(self, names: bytes, with_data: bool, /) -> tuple[list[InodeId], int, int]:
        """Of the packed ``names`` of a Listing: the inodes that are not loaded, the number of names, and the last
        cookie. ``with_data``: an inline file is loaded only if its bytes are still there. Raises ValueError."""

    def load_fetched(
        self,
        parent: int,
        names: bytes,
        inos: tuple[InodeId, ...],
        left_out: set[InodeId],
        items: bytes,
        payload: bytes,
        /,
    ) -> tuple[int, list[tuple[int, bytes, bytes, bytes]]]:
        """Load the packed ``items`` of the reply to a FETCH_FILES for ``inos``, which are in the order of ``names``.
        ``parent`` 0: each name has its own in place of the cookie. Returns the number of items, and parent, name, item
        and inline bytes of those that were left out or are unusual. Raises ValueError."""

    def unload_idle(self, idle_s: float, bytes_max: int, /) -> int: ...

    def prefetch_loaded(self, parent: int, name: bytes, /) -> bool: ...

    def loaded_name(self, node: int, /) -> tuple[int, bytes, int] | None:
        """The directory, the name and the number of names of a file, if it is loaded."""

    def loaded_counts(self) -> tuple[int, int]: ...


class Threads(Protocol):
    """``askers.c``."""

    def listen_to(self, thread: int, /) -> int: ...

    def has_asked(self, thread: int, since: int, /) -> bool: ...


class Creates(Protocol):
    """``makes.c`` and ``made_handover.c``."""

    def on_made(self, take: Callable[[int, bool], None], /) -> None: ...

    def make_in(self, node: int, names: Sequence[bytes], uid: int, /) -> bool: ...

    def may_exist(self, node: int, name: bytes, /) -> None: ...

    def make_no_more(self, node: int, /) -> None: ...

    def describe(self, node: int, attributes: bytes | None, /) -> None: ...

    def give_numbers(self, first: int, count: int, /) -> None: ...

    def numbers_left(self) -> int: ...

    def take_made(self, node: int, /) -> list[tuple[Any, ...]]: ...

    def take_closed(self, limit: int, before_ns: int, /) -> list[tuple[Any, ...]]: ...


class Tables(Opens, Names, Bare, Unloading, Threads, Protocol):
    """What is answered without Python because it was offered before."""

    def believe_until(self, boottime_s: float, /) -> None: ...


class Active(Creates, Loading, Protocol):
    """How the extension takes files over."""


class Shim(Tables, Active, Reads, Protocol):
    """All of it, with what ``fuse_shim.c`` and ``entries.c`` have."""

    def install(
        self,
        take: Callable[[int, int, int, int, int, int, bytes], bool],
        opcodes: bytes,
        flags: int,
        max_background: int,
        /,
    ) -> None: ...

    def detach(self) -> None: ...

    def reply(self, unique: int, error: int, body: bytes, /) -> bool: ...

    def take_trace(self, for_s: float, /) -> tuple[bytes, int]:
        """The requests that were answered since the last call, and for how many each stands (core/trace.h). Tracing
        goes on for ``for_s``."""

    def claim_traced(self, unique: int, /) -> tuple[int, int, int] | None:
        """Python times this request itself. Returns its user, its thread and the offset of a READ, if it is traced."""

    def current(self) -> tuple[int, int, int, bytes] | None: ...

    def granted(self) -> int | None: ...

    def use_threads(self, count: int, /) -> None: ...

    def serve(self, limit: int, /) -> int: ...

    def idle(self, events: int, wake: int, timeout_s: float, /) -> None: ...

    def linger(self, events: int, timeout_s: float, /) -> bool: ...

    def keep_names(self, entry_s: float, attr_s: float, /) -> None: ...

    def refuse_opens(self) -> None: ...

    def drop_references(self, node: int, count: int, /) -> int: ...

    def take_references(self, node: int, /) -> list[References]: ...

    def keep_opens(self, memory: mmap, /) -> None: ...

    def opened(self) -> int: ...

    def looked_up(self) -> int: ...

    def made(self) -> int: ...

    def found_bare(self) -> int: ...

    def pack_names(self, names: tuple[tuple[int, bytes, int], ...], kinds: bytes, size_bytes: int, /) -> bytes: ...

    def pack_entries(self, entries: list[Shown], entry_s: float, attr_s: float, /) -> bytes: ...


class NothingNative(Tables):
    """Where there is no native extension: nothing is taken."""

    def offer(self, node: int, keep: bool, data: bytes | memoryview | None = None, /) -> bool:
        return False

    def just_opened(self) -> list[int]:
        return []

    def withdraw(self, node: int, /) -> int:
        return 0

    def withdraw_all(self) -> list[tuple[int, int]]:
        return []

    def any_open(self) -> bool:
        return False

    def believe_until(self, boottime_s: float, /) -> None:
        pass

    def offer_name(self, parent: int, name: bytes, attributes: bytes, /) -> bool:
        return False

    def offer_attributes(self, node: int, attributes: bytes, /) -> None:
        pass

    def offer_listed(self, parent: int, entries: list[Shown], /) -> None:
        pass

    def withdraw_name(self, parent: int, name: bytes, /) -> None:
        pass

    def withdraw_names(self, parent: int, /) -> None:
        pass

    def withdraw_attributes(self, node: int, /) -> None:
        pass

    def withdraw_all_names(self) -> None:
        pass

    def offer_bare(self, nodes: Sequence[int], /) -> None:
        pass

    def withdraw_bare(self, node: int, /) -> None:
        pass

    def withdraw_all_bare(self) -> None:
        pass

    def listen_to(self, thread: int, /) -> int:
        return 0

    def has_asked(self, thread: int, since: int, /) -> bool:
        return False

    def unload(self, node: int, /) -> None:
        pass

    def unload_name(self, parent: int, name: bytes | None, /) -> None:
        pass

    def unload_unread(self, before_s: int, /) -> None:
        pass

    def unload_all(self) -> list[int]:
        return []

    def opened_file(self, node: int, /) -> OpenedFile | None:
        return None

    def set_loaded_atime(self, node: int, atime_ns: int, /) -> None:
        pass
