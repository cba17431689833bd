"""What the attributes of two entries say about whether they are equal."""

from typing import Final

from shoalfs.mds.messages import ACL_ACCESS
from shoalfs.transfer.entries import Entry

_SECOND_NS: Final = 10**9
_FIXED_BEFORE_NS: Final = 315_705_600 * _SECOND_NS  # 1980-01-03: tarfile writes 0, Nix 1, and zip begins in 1980
_MIDNIGHT_NS: Final = 900 * _SECOND_NS  # divides a midnight of any time zone, as of `tar --mtime=DATE`
_CLOCKS_APART_NS: Final = 600 * _SECOND_NS


def looks_same(new: Entry, old: Entry) -> bool:
    is_same_kind = (new.is_file, new.link) == (old.is_file, old.link)
    return is_same_kind and (new.size_bytes, new.mtime_ns) == (old.size_bytes, old.mtime_ns)


def has_attributes(old: Entry, new: Entry) -> bool:
    """Whether ``old`` has the mode, owner and extended attributes of ``new``.

    It may have more extended attributes, except an access control list.
    """
    has_owner = new.owner in (None, old.owner) and (old.group is None or new.group in (None, old.group))
    has_list = old.xattrs.get(ACL_ACCESS) == new.xattrs.get(ACL_ACCESS)
    return old.mode == new.mode and has_owner and has_list and new.xattrs.items() <= old.xattrs.items()


def has_fixed_time(entry: Entry) -> bool:
    """Whether its mtime looks like one that a program gives to all versions of a file."""
    is_round = entry.mtime_ns < _FIXED_BEFORE_NS or not entry.mtime_ns % _MIDNIGHT_NS
    return is_round and entry.mtime_ns != entry.changed_ns


def has_coarse_time(entry: Entry) -> bool:
    """Whether a program has set its mtime to a whole second."""
    return not entry.mtime_ns % _SECOND_NS and entry.mtime_ns != entry.changed_ns


def was_read_since(new: Entry, old: Entry) -> bool:
    """Whether the source has a later access time than its copy, and not from the read that made the copy.

    An NFS server records that read too, whatever the client asks for. Every run reads symlinks, and files with a fixed
    time.
    """
    if new.atime_ns is None or old.atime_ns is None or not new.is_file or has_fixed_time(new):
        return False
    return new.atime_ns > old.atime_ns and new.atime_ns > old.changed_ns + _CLOCKS_APART_NS


def has_later_attributes(old: Entry, new: Entry) -> bool:
    """Whether the attributes of ``old`` were changed after those of the source. An archive does not say when."""
    return old.changed_ns > new.changed_ns > 0


def has_changed_since(new: Entry, old: Entry) -> bool:
    """Whether the source may have changed after its copy was made. Buckets round their times down to seconds."""
    return new.changed_ns + (0 if new.changed_ns % _SECOND_NS else _SECOND_NS) > old.changed_ns
