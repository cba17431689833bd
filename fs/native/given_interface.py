"""The names that the kernel has lately got (cache/given.h). All inodes have the kernel's numbers. Pure."""

from typing import Protocol

from shoalfs.mds.messages import Inode

type Described = tuple[int, int, int, int, int, int]
"""An inode's number, mode, owner, group, mtime and ctime, the latter in nanoseconds."""

type FormerName = tuple[int, bytes, int, bool, bool]
"""A directory and a name in it; its age, in the ticks of expiring names; whether the kernel has since got another
inode under it; and whether a barrier has shown that no rename holds it."""


class KernelNames(Protocol):
    def is_given(self, parent: int, name: bytes, /) -> bool:
        """Whether the kernel may have an entry for the name."""

    def given_in(self, parent: int, age: int, count_max: int, /) -> list[bytes] | None:
        """The names in a directory that the kernel has got at most so long ago. None: more, or some are forgotten."""


class GivenNames(KernelNames, Protocol):
    def give_name(self, parent: int, name: bytes, inode: Described, /) -> None:
        """Record that the kernel gets the inode under this name."""

    def try_name(self, parent: int, name: bytes, inode: Described, /) -> None:
        """The same, if the kernel may fail to move a directory here. Its names in other parents still count."""

    def is_given_last(self, parent: int, name: bytes, /) -> bool:
        """As :meth:`is_given`, and the kernel has not got that inode under another name since."""

    def admit_name(self, parent: int, name: bytes, inode: Described, /) -> list[FormerName]:
        """Return the names from which the inode may have moved here. If there are none, do as :meth:`give_name`."""

    def given_moment(self) -> int:
        """A number that rises with each name that the kernel gets."""

    def pass_given(self, parent: int, name: bytes | None, moment: int, age: int, /) -> None:
        """Record a barrier for the name, unless the kernel has got it after that moment. None: for all names in the
        directory that are at most so old."""

    def give_listed(self, parent: int, entries: list[tuple[bytes, Inode, int, bool, bool]], may_keep: bool, /) -> None:
        """Record the directories of a listing and, with ``may_keep``, the other names that the kernel may cache."""

    def move_given(self, parent: int, name: bytes, new_parent: int, new_name: bytes, is_exchange: bool, /) -> None:
        """Record a rename through this mount."""

    def forget_given(self, parent: int, name: bytes, /) -> None:
        """Record a removal through this mount."""

    def given_directory(self, node: int, /) -> Described | None:
        """What the kernel has last got of a directory. None: it is no directory, the root, or was got long ago."""

    def describe_given(self, inode: Described, /) -> None:
        """Record newer attributes of a directory."""
