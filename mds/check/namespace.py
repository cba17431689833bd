"""The namespace check: checks every invariant between the rows of the store, and changes nothing. Pure.

A damaged record is a finding like the others, and the check continues after it. Rows that depend on it are then often
findings as well, such as a directory entry that leads nowhere. The invariants that belong to no single inode come last,
from :mod:`shoalfs.mds.check.cross_references`.

An inode does not know its names. So the check first sorts the entries of all directories by ranges of inodes into a
scratch file, then checks the inodes range by range. Time is linear in the number of rows; memory is that of one range.
"""

import stat
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

from shoalfs.base.errors import DamagedRecord, PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import CONTROL_BYTES_MAX
from shoalfs.mds.check import access, cross_references, kept
from shoalfs.mds.check.external_sort import Buckets, Ranges
from shoalfs.mds.check.findings import TICK_ROWS, Findings, NewFile
from shoalfs.mds.messages import NOT_CUT_OFF, Extent, Inode, NamespaceChecked, Storage, acl
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.records import Dentry
from shoalfs.mds.store.txn import ReadTxn

_LISTED_BYTES_MAX = CONTROL_BYTES_MAX // 2  # for extents in one page; the findings have the other half
_EXTENT_BYTES: Final = 80  # of an extent, at most, encoded with its inode and without its fragments
_INODES_PER_RANGE = 100_000

Names = dict[InodeId, list[InodeId]]
"""For each inode of a range, the directories that have a name for it, once for each name."""

Steps = Generator[None]
"""Work that pauses every TICK_ROWS rows."""


def check(txn: ReadTxn, new_file: NewFile) -> Iterator[NamespaceChecked | None]:
    """Check everything, page by page; None: there is no page yet. The last page is ``done``.

    A page ends when it has as many extents or findings as fit. If a file has more extents than fit, all are checked,
    and the page says that not all are listed. What ``new_file`` raises is raised.
    """
    findings = Findings()
    page = _Page()
    for checked in chain(_check_inodes(txn, new_file, findings), _kept_extents(txn, findings)):
        if checked is not None and not page.has_room_for(checked):
            yield page.end(findings)
            page = _Page()
        if checked is not None:
            page.add(checked)
        elif findings.are_many:
            yield page.end(findings)
            page = _Page()
        else:
            yield None
    for _ in cross_references.check(txn, new_file, findings):
        if findings.are_many:
            yield page.end(findings)
            page = _Page()
        else:
            yield None
    yield page.end(findings, done=True)


@dataclass(slots=True)
class _Checked:
    """An inode, and its extents to be listed. ``unlisted_bytes``: the offset of the first one that did not fit."""

    ino: InodeId
    extents: list[Extent]
    listed_bytes: int = 0
    unlisted_bytes: int | None = None
    inodes: int = 1

    def add(self, extent: Extent) -> None:
        if self.unlisted_bytes is not None:
            return
        self.listed_bytes += _EXTENT_BYTES + len(extent.fragments)
        if self.listed_bytes > _LISTED_BYTES_MAX:
            self.unlisted_bytes = extent.offset_bytes
        else:
            self.extents.append(extent)


class _Page:
    def __init__(self) -> None:
        self._inodes = 0
        self._listed_bytes = 0
        self._extents: list[tuple[InodeId, Extent]] = []
        self._unlisted: list[tuple[InodeId, int]] = []

    def has_room_for(self, checked: _Checked) -> bool:
        return not self._extents or self._listed_bytes + checked.listed_bytes <= _LISTED_BYTES_MAX

    def add(self, checked: _Checked) -> None:
        self._inodes += checked.inodes
        self._listed_bytes += checked.listed_bytes
        self._extents += [(checked.ino, extent) for extent in checked.extents]
        if checked.unlisted_bytes is not None:
            self._unlisted.append((checked.ino, checked.unlisted_bytes))

    def end(self, findings: Findings, *, done: bool = False) -> NamespaceChecked:
        return NamespaceChecked(done, self._inodes, findings.take(), tuple(self._extents), tuple(self._unlisted))


def _kept_extents(txn: ReadTxn, findings: Findings) -> Iterator[_Checked | None]:
    """The chunks of snapshots are looked for, too."""
    for number, (ino, extent) in enumerate(kept.extents(txn, findings), 1):
        if extent is not None and not extent.is_inline:
            checked = _Checked(ino, [], inodes=0)
            checked.add(extent)
            yield checked
        if number % TICK_ROWS == 0:
            yield None


# --- inodes, a range at a time --------------------------------------------------------------------------------------


def _check_inodes(txn: ReadTxn, new_file: NewFile, findings: Findings) -> Iterator[_Checked | None]:
    ranges = yield from _ranges(txn)
    with new_file() as file:
        names = Buckets(file, len(ranges), 2)
        yield from _sort_names(txn, ranges, names)
        for at in range(len(ranges)):
            parents: Names = defaultdict(list)
            for number, (ino, parent) in enumerate(names.read(at), 1):
                parents[InodeId(ino)].append(InodeId(parent))
                if number % TICK_ROWS == 0:
                    yield None
            first, end = ranges.bounds(at)
            behind = keys.all_of(b"I")[1] if end is None else keys.inode(InodeId(end))
            rows = findings.rows(txn, keys.inode(InodeId(first)), behind)
            for number, (key, value) in enumerate(rows, 1):
                inode = _inode(key, value, findings)
                if inode is not None:
                    yield (yield from _check_inode(txn, inode, parents.get(inode.ino, []), findings))
                if number % TICK_ROWS == 0:
                    yield None


def _ranges(txn: ReadTxn) -> Generator[None, None, Ranges]:
    """Ignores damaged inodes, which are reported when they are read again."""
    starts: list[int] = []
    for number, (key, _) in enumerate(Findings().rows(txn, *keys.all_of(b"I"))):
        if number % _INODES_PER_RANGE == 0:
            starts.append(keys.first_field(key))
        if number % TICK_ROWS == TICK_ROWS - 1:
            yield
    return Ranges(starts)


def _sort_names(txn: ReadTxn, ranges: Ranges, names: Buckets) -> Steps:
    """Ignores damaged entries, which are reported with their directory."""
    unreported = Findings()
    for number, (key, value) in enumerate(unreported.rows(txn, *keys.all_of(b"D")), 1):
        entry = unreported.decoded(records.DENTRY, key, value, InodeId(0))
        if entry is not None and 0 <= entry.ino <= keys.U64_MAX:
            names.add(ranges.of(entry.ino), (entry.ino, keys.first_field(key)))
        if number % TICK_ROWS == 0:
            yield


def _inode(key: bytes, value: bytes, findings: Findings) -> Inode | None:
    ino = InodeId(keys.first_field(key))
    inode = findings.decoded(records.INODE, key, value, ino)
    if inode is not None and inode.ino != ino:
        findings.add("wrong-inode-number", ino, f"the record says {inode.ino}")
        return None
    return inode


def _check_inode(
    txn: ReadTxn, inode: Inode, parents: list[InodeId], findings: Findings
) -> Generator[None, None, _Checked]:
    """Check one inode and its rows.

    Returns the inode's extents in chunks, without those that a truncation cut off: no file needs their bytes.
    """
    _check_orphan(txn, inode, findings)
    _check_xattrs(txn, inode, findings)
    _check_acls(inode, findings)
    access.check_realm(txn, inode, parents, findings)
    if inode.is_dir:
        _check_directory_links(txn, inode, parents, findings)
        yield from _check_entries(txn, inode, findings)
    else:
        _check_names(txn, inode, parents, findings)
    checked = _Checked(inode.ino, [])
    extents = _Extents(inode)
    for number, extent in enumerate(_extents(txn, inode, findings), 1):
        extents.add(extent, findings)
        if extents.is_seen(extent) and not extent.is_inline:
            checked.add(extent)
        if number % TICK_ROWS == 0:
            yield
    _check_cut_off(txn, inode, extents, findings)
    inline_bytes = _inline_bytes(txn, inode, findings)
    if inode.is_file:
        _check_bytes(inode, extents, inline_bytes, findings)
    elif extents.count or (inline_bytes and not inode.is_symlink):
        findings.add("bytes-of-no-file", inode.ino, f"mode {inode.mode:o} has bytes")
    if inode.is_symlink and inline_bytes is not None and inline_bytes != inode.size_bytes:
        findings.add("wrong-symlink-size", inode.ino, f"size {inode.size_bytes}, target of {inline_bytes} bytes")
    return checked


# --- names and links ----------------------------------------------------------------------------------------


def _check_orphan(txn: ReadTxn, inode: Inode, findings: Findings) -> None:
    listed = findings.get(txn, keys.orphan(inode.ino), inode.ino)
    kept = findings.load(records.TRASH, txn, keys.trash(inode.ino), inode.ino)
    if kept is not None and (inode.nlink > 0 or listed is not None):
        text = "it is in the trash, although it has a name or is about to be removed"
        findings.add("wrong-trash", inode.ino, text, keys.trash(inode.ino))
    if inode.nlink == 0 and listed is None and kept is None:
        findings.add("orphan-not-listed", inode.ino, "it has no links and no orphan row: it would never be removed")
    if inode.nlink > 0 and listed is not None:
        findings.add("linked-orphan", inode.ino, f"it has {inode.nlink} links and an orphan row: it would be removed")
    needs_row = (inode.is_held and kept is not None) or inode.reserved is not None
    if needs_row and findings.get(txn, keys.held(inode.ino), inode.ino) is None:
        how = "is in the trash" if inode.reserved is None else "has reserved room"
        findings.add("held-not-listed", inode.ino, f"it {how}, and would count in quotas after its last close")


def _check_names(txn: ReadTxn, inode: Inode, parents: list[InodeId], findings: Findings) -> None:
    if inode.nlink and not parents:
        findings.add("unreachable-inode", inode.ino, f"nlink {inode.nlink}, but no directory entry refers to it")
    elif inode.nlink != len(parents):
        findings.add("wrong-nlink", inode.ino, f"nlink {inode.nlink}, but {len(parents)} names")
    elif parents:
        _check_where_counted(txn, inode, parents, findings)


def _check_where_counted(txn: ReadTxn, inode: Inode, parents: list[InodeId], findings: Findings) -> None:
    """The file's parent and its rows ``H`` are those of its names (`mds/model/links.py`)."""
    damaged = findings.damaged
    noted = {
        keys.second_field(key): row.names
        for key, value in findings.rows(txn, *keys.under(b"H", inode.ino))
        if (row := findings.decoded(records.LINKS, key, value, inode.ino)) is not None
    }
    if inode.parent != min(parents) or inode.is_held:
        how = "as a removed file" if inode.is_held else f"in {inode.parent}"
        findings.add("wrong-links", inode.ino, f"it counts {how}, its first name is in {min(parents)}")
    elif noted != (Counter(parents) if len(parents) > 1 else {}) and findings.damaged == damaged:
        findings.add("wrong-links", inode.ino, f"its {len(parents)} names are not in the directories recorded for them")


def _check_directory_links(txn: ReadTxn, inode: Inode, parents: list[InodeId], findings: Findings) -> None:
    """The directory has one name, in the directory to which ``..`` leads, and a way up to the root; no name once it is
    removed."""
    if inode.ino == ROOT_INODE:
        if inode.parent != ROOT_INODE or parents:
            findings.add("wrong-parent", inode.ino, "the root has a name or another parent than itself")
        return
    if inode.nlink == 0:
        if parents:
            findings.add("wrong-nlink", inode.ino, f"it was removed, but {len(parents)} directory entries refer to it")
        return
    if not parents:
        findings.add("unreachable-inode", inode.ino, "no directory entry refers to the directory")
    elif len(parents) > 1:
        findings.add("directory-with-two-names", inode.ino, f"{len(parents)} directory entries refer to it")
    elif parents[0] != inode.parent:
        findings.add("wrong-parent", inode.ino, f"its name is in {parents[0]}, its parent is {inode.parent}")
    _check_way_up(txn, inode, findings)


def _check_way_up(txn: ReadTxn, inode: Inode, findings: Findings) -> None:
    seen = {inode.ino}
    above = inode.parent
    while above != ROOT_INODE:
        if above in seen:
            findings.add("directory-cycle", inode.ino, f"its chain of parents loops back to {above}")
            return
        seen.add(above)
        try:
            directory = records.INODE.load(txn, keys.inode(above)) if 0 < above <= keys.U64_MAX else None
        except DamagedRecord:
            return  # reported as an inode
        if directory is None or not directory.is_dir:
            findings.add("wrong-parent", inode.ino, f"its chain of parents reaches {above}, which is not a directory")
            return
        above = directory.parent


def _check_entries(txn: ReadTxn, directory: Inode, findings: Findings) -> Steps:
    """Both rows of each entry, the inode to which it leads, and the directory's own counts."""
    entries = subdirectories = 0
    for number, (key, value) in enumerate(findings.rows(txn, *keys.under(b"D", directory.ino)), 1):
        entry = findings.decoded(records.DENTRY, key, value, directory.ino)
        if entry is not None:
            entries += 1
            subdirectories += entry.kind == stat.S_IFDIR
            _check_entry(txn, directory, key, entry, findings)
        if number % TICK_ROWS == 0:
            yield
    yield from _check_listing(txn, directory, findings)
    if directory.size_bytes != entries:
        findings.add("wrong-directory-size", directory.ino, f"size {directory.size_bytes}, but {entries} entries")
    if directory.nlink and directory.nlink != 2 + subdirectories:
        findings.add("wrong-nlink", directory.ino, f"nlink {directory.nlink}, but {subdirectories} subdirectories")


def _check_entry(txn: ReadTxn, directory: Inode, key: bytes, entry: Dentry, findings: Findings) -> None:
    """The entry's inode exists, and the entry is listed where it says."""
    name = keys.name_of(key)
    try:
        child = records.INODE.load(txn, keys.inode(entry.ino)) if 0 <= entry.ino <= keys.U64_MAX else None
    except DamagedRecord:
        child = None  # reported as an inode
    else:
        if child is None:
            text = f"{name!r} refers to inode {entry.ino}, which does not exist"
            findings.add("dangling-dentry", directory.ino, text, key)
        elif stat.S_IFMT(child.mode) != entry.kind:
            text = f"{name!r} is of type {entry.kind:o}, not {child.mode:o}"
            findings.add("wrong-dentry-type", directory.ino, text, key)
    is_place = 0 <= entry.cookie <= keys.U64_MAX
    place = keys.listing(directory.ino, entry.cookie) if is_place else b""
    row = findings.load(records.LISTING, txn, place, directory.ino) if is_place else None
    if row is None or row.name != name:
        findings.add("dentry-not-listed", directory.ino, f"{name!r} is not listed at {entry.cookie}", key)
    elif row.kind not in (0, entry.kind) and child is not None and stat.S_IFMT(child.mode) == entry.kind:
        findings.add("wrong-dentry-type", directory.ino, f"{name!r} is listed with the type {row.kind:o}", key)


def _check_listing(txn: ReadTxn, directory: Inode, findings: Findings) -> Steps:
    for number, (key, value) in enumerate(findings.rows(txn, *keys.under(b"E", directory.ino)), 1):
        row = findings.decoded(records.LISTING, key, value, directory.ino)
        if row is not None:
            cookie = keys.second_field(key)
            entry = findings.load(records.DENTRY, txn, keys.dentry(directory.ino, row.name), directory.ino)
            if entry is None or entry.cookie != cookie or entry.ino != row.ino:
                findings.add("listing-without-dentry", directory.ino, f"{row.name!r} is listed at {cookie} only", key)
            if cookie >= directory.next_cookie:
                text = f"{row.name!r} is at {cookie}, which has not been assigned yet"
                findings.add("wrong-cookie", directory.ino, text, key)
        if number % TICK_ROWS == 0:
            yield


# --- bytes --------------------------------------------------------------------------------------------------


def _check_xattrs(txn: ReadTxn, inode: Inode, findings: Findings) -> None:
    size_bytes = 0
    for key, value in findings.rows(txn, *keys.under(b"A", inode.ino)):
        size_bytes += len(keys.name_of(key)) + len(value)
    if size_bytes != inode.xattr_bytes:
        findings.add("wrong-xattr-bytes", inode.ino, f"it claims {inode.xattr_bytes} bytes, there are {size_bytes}")


def _check_acls(inode: Inode, findings: Findings) -> None:
    """The lists are valid, the inode may have them, and the mode agrees with them."""
    try:
        listed, default = (acl.decode(data) if data else () for data in (inode.acl, inode.default_acl))
    except PosixError:
        findings.add("bad-acl", inode.ino, "an access control list is invalid")
        return
    if inode.acl and (inode.is_symlink or acl.is_minimal(listed)):
        findings.add("bad-acl", inode.ino, "it has an access control list that it should not have")
    elif listed and acl.permission_bits(listed) != inode.mode & 0o777:
        findings.add("bad-acl", inode.ino, f"mode {inode.mode:o} and access control list contradict each other")
    if default and not inode.is_dir:
        findings.add("bad-acl", inode.ino, "it has a default access control list and is not a directory")


def _extents(txn: ReadTxn, inode: Inode, findings: Findings) -> Iterator[Extent]:
    for key, value in findings.rows(txn, *keys.under(b"X", inode.ino)):
        extent = findings.decoded(records.EXTENT, key, value, inode.ino)
        if extent is None:
            continue
        inside = extent.chunk_offset_bytes + extent.length_bytes <= extent.chunk_bytes
        is_whole = len(extent.data) == (extent.length_bytes if extent.is_inline else 0)
        if extent.offset_bytes != keys.second_field(key) or extent.length_bytes <= 0 or not inside or not is_whole:
            findings.add("bad-extent", inode.ino, f"the extent at {keys.second_field(key)} contradicts itself")
        yield extent


def _inline_bytes(txn: ReadTxn, inode: Inode, findings: Findings) -> int | None:
    """Length of the inline row, 0 without one, None if it is damaged."""
    damaged_before = findings.damaged
    value = findings.get(txn, keys.inline(inode.ino), inode.ino)
    return None if findings.damaged > damaged_before else len(value or b"")


class _Extents:
    """Sums over the extents of an inode, added in the order of their offsets. Those that a truncation cut off count,
    but do not make the file longer."""

    def __init__(self, inode: Inode) -> None:
        self._inode = inode
        self.count = 0
        self.used_bytes = 0
        self.end_bytes = 0  # of those that a truncation did not cut off
        self._before: Extent | None = None

    def is_seen(self, extent: Extent) -> bool:
        return extent.offset_bytes < self._inode.cut_off_bytes or self._inode.cut_off_bytes == NOT_CUT_OFF

    def add(self, extent: Extent, findings: Findings) -> None:
        before, self._before = self._before, extent
        if self._inode.is_file and before is not None and before.end_bytes > extent.offset_bytes:
            text = f"at {before.offset_bytes} and {extent.offset_bytes}"
            findings.add("overlapping-extents", self._inode.ino, text)
        self.count += 1
        self.used_bytes += extent.length_bytes
        if self.is_seen(extent):
            self.end_bytes = max(self.end_bytes, extent.end_bytes)


def _check_cut_off(txn: ReadTxn, inode: Inode, extents: _Extents, findings: Findings) -> None:
    """Extents to be removed are listed for that, and begin behind the end of the others."""
    listed = findings.get(txn, keys.cut_off(inode.ino), inode.ino) is not None
    if (inode.cut_off_bytes == NOT_CUT_OFF) == listed:
        text = "is listed for it" if listed else "is listed nowhere"
        findings.add("wrong-cut-off", inode.ino, f"extents are cut off at {inode.cut_off_bytes}, and it {text}")
    if extents.count != inode.extents:
        text = f"it claims {inode.extents} extents, there are {extents.count}"
        findings.add("wrong-extent-count", inode.ino, text)
    if inode.cut_off_bytes != NOT_CUT_OFF and extents.end_bytes > inode.cut_off_bytes:
        text = f"extents are cut off at {inode.cut_off_bytes}, one before ends at {extents.end_bytes}"
        findings.add("wrong-cut-off", inode.ino, text)


def _check_bytes(inode: Inode, extents: _Extents, inline_bytes: int | None, findings: Findings) -> None:
    if max(extents.end_bytes, inline_bytes or 0) > inode.size_bytes:
        findings.add("bytes-past-size", inode.ino, f"bytes end past its size, {inode.size_bytes}")
    if inode.storage is Storage.INLINE and extents.count:
        findings.add("inline-and-extents", inode.ino, f"it is inline and has {extents.count} extents")
    if inode.storage is Storage.EXTENTS and inline_bytes:
        findings.add("inline-and-extents", inode.ino, f"it is in chunks and has {inline_bytes} inline bytes")
    if inline_bytes is None:
        return
    used_bytes = inline_bytes + extents.used_bytes
    if used_bytes != inode.used_bytes:
        findings.add("wrong-used-bytes", inode.ino, f"it claims {inode.used_bytes} bytes, there are {used_bytes}")
