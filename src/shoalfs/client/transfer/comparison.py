"""What the attributes of two entries say about whether they are equal."""

from typing import Final

from shoalfs.client.transfer.entries import Entry
from shoalfs.mds.messages import ACL_ACCESS

_SECOND_NS: Final = 10**9
_FIXED_BEFORE_NS: Final = 315_705_600 * _SECOND_NS  # 1980-01-03: tarfile writes 0, Nix 1, and zip begins in 1980
_MIDNIGHT_NS: Final = 900 * _SECOND_NS  # divides a midnight of any time zone, as of `tar --mtime=DATE`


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


def has_changed_since(new: Entry, old: Entry) -> bool:
    """Whether the source may have changed after its copy was made. Buckets round their times down to seconds."""
    return new.changed_ns + (0 if new.changed_ns % _SECOND_NS else _SECOND_NS) > old.changed_ns
