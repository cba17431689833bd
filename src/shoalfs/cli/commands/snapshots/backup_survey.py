"""Makes a restore exact with any release of restic, and shows that it is.

A backup has a survey of its tree: a digest of all but the bytes, which restic verifies itself, and the few entries that
restic may alter. Those are put right after a restore, and then the new tree is surveyed and compared.
"""

import hashlib
import os
from contextlib import suppress

import msgspec

from shoalfs.transfer.entries import Entry
from shoalfs.transfer.local import LocalTree


class OddEntry(msgspec.Struct, frozen=True):
    """Stored as JSON: fields are only ever added. ``first``: an earlier name of the same file."""

    path: bytes
    mode: int
    owner: tuple[int, int] | None
    mtime_ns: int
    link: bytes
    first: bytes
    xattrs: list[tuple[bytes, bytes]]


class Survey(msgspec.Struct):
    """Stored as JSON: fields are only ever added. ``digest``: empty if the backup need not have all entries."""

    entries: int = 0
    digest: str = ""
    odd: list[OddEntry] = []


def _tree(top: str) -> LocalTree:
    tree = LocalTree(top)
    tree.exact = lambda name: name != b"security.selinux"
    return tree


def _is_odd(entry: Entry, first: bytes) -> bool:
    """Whether restic would not store this entry faithfully.

    restic stores these names as JSON text, and links only regular files. Older ones skip attributes of symlinks.
    """
    is_text = all(name.decode(errors="replace").encode() == name for name in (entry.link, *entry.xattrs))
    return not is_text or bool(first and not entry.is_file) or bool(entry.is_symlink and entry.xattrs)


async def survey(top: str) -> tuple[Survey, list[str]]:
    """Survey a tree; return the result, and what could not be read. Sockets are left out, as restic does."""
    tree, found, digest, problems = _tree(top), Survey(), hashlib.sha256(), list[str]()
    left, first_names = [b""], dict[int, bytes]()
    while left:
        try:
            entries = await tree.listing(directory := left.pop())
        except OSError as error:
            entries = [Entry(directory, 0, problem=error.strerror or str(error))]
        for entry in sorted(entries, key=lambda one: one.path):
            if entry.problem:
                problems += [] if problems[99:] else [f"/{os.fsdecode(entry.path)}: {entry.problem}"]
            elif not entry.is_socket:
                left += [entry.path] if entry.is_dir else []
                first = b"" if entry.is_dir or entry.names == 1 else first_names.setdefault(entry.ino, entry.path)
                first, xattrs = b"" if first == entry.path else first, sorted(entry.xattrs.items())
                facts = entry.path, entry.mode, entry.owner, entry.mtime_ns, entry.link, first, xattrs
                digest.update(repr((*facts, entry.size_bytes, entry.device)).encode())
                found.entries += 1
                found.odd += [OddEntry(*facts)] if _is_odd(entry, first) else []
    found.digest = "" if problems else digest.hexdigest()
    return found, problems


async def correct(top: str, stored: Survey) -> list[str]:
    """Correct what restic has not restored exactly, and return what has failed.

    Entries that the backup has left out are skipped.
    """
    tree, failures = _tree(top), []
    for odd in stored.odd:
        entry = Entry(odd.path, odd.mode, 0, odd.mtime_ns, odd.owner, odd.link, dict(odd.xattrs))
        try:
            with suppress(FileNotFoundError):
                await _correct(tree, entry, odd.first)
        except OSError as error:
            entry.fail(error)
        failures += [f"/{os.fsdecode(entry.path)}: {entry.problem}"] if entry.problem else []
    return failures


async def _correct(tree: LocalTree, entry: Entry, first: bytes) -> None:
    await tree.look_up(entry.path)
    above = await tree.look_up(entry.parent)
    if entry.is_symlink:
        await tree.put_small([entry], {entry.path})
    else:
        await tree.set_attributes(entry)
    with suppress(FileNotFoundError):
        if first:
            await tree.put_link(Entry(entry.path, entry.mode, link=first))
    await tree.set_attributes(above)


async def verify(top: str, stored: Survey, *, may_have_more: bool) -> list[str] | None:
    """What is wrong with a restored tree. None: it cannot be compared."""
    if not stored.digest:
        return None
    found, problems = await survey(top)
    if problems or found.digest == stored.digest:
        return problems
    if may_have_more and found.entries > stored.entries:
        return None
    what = "owners, modes, times, sizes, links or attributes differ from those in the backup"
    if found.entries != stored.entries:
        what = f"it has {found.entries} entries, and the backup had {stored.entries}"
    return [f"{top}: {what}: keep other programs out of it, and restore into an empty directory again"]
