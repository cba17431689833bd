"""Finds the symlinks of a run whose data is not in the copy."""

from typing import Final

from shoalfs.transfer.entries import Entry, Filesystem, Source
from shoalfs.transfer.ledger import Ledger
from shoalfs.transfer.report import Report

_SYMLINKS_MAX: Final = 40  # MAXSYMLINKS of Linux


def warn_of_symlinks(ledger: Ledger, source: Source, report: Report) -> None:
    """Warn of symlinks that the copy leaves without what they lead to.

    The ledger must have all of the source. Among its postponed symlinks are those that no --include matches.
    """
    remedy = "`shoal sync --dereference` copies what they lead to"
    if not isinstance(source, Filesystem):
        remedy = "pack them with `tar -h` to get that" if source.is_stream else "upload with --dereference to get that"
    for page in ledger.postponed("symlink"):
        for entry in page:
            is_outside, is_copied = _resolve(ledger, entry)
            if not ledger.find(entry.path)[1]:
                if is_outside:
                    report.gather(f"--include does not search where symlinks lead: {remedy}", entry.path)
            elif not is_copied:
                report.gather(f"symlinks lead to what was not copied: if the copy needs that, {remedy}", entry.path)


def _resolve(ledger: Ledger, symlink: Entry) -> tuple[bool, bool]:
    """Whether it leads out of the tree, and whether to something that was copied."""
    done, left, link = symlink.path.split(b"/")[:-1], list[bytes](), symlink.link
    for _ in range(_SYMLINKS_MAX):
        if link.startswith(b"/"):
            return True, False
        left += [name for name in reversed(link.split(b"/")) if name not in (b"", b".")]
        while left:
            if (name := left.pop()) == b"..":
                if not done:
                    return True, False
                done.pop()
                continue
            found, is_claimed = ledger.find(b"/".join((*done, name)))
            if found is None or not is_claimed:
                return False, False
            if found.is_symlink:
                link = found.link
                break
            done.append(name)
        else:
            return False, True
    return False, False
