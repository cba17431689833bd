"""The extended attribute by which a user takes, lists and removes snapshots through a mount. For both ends.

It works as that of the trash does (`host/trash_attribute.py`): a program sets it to a request, and reading it carries
that out. The mount takes the user and the directory from the kernel (`fs/vfs/own_snapshots.py`). Values are msgpack.
"""

import errno
import os
import secrets
from typing import Annotated, Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.base.method import Message
from shoalfs.host.mount_attributes import too_old
from shoalfs.mds.messages import OWN_SNAPSHOTS_MAX, UserListing

PREFIX: Final = b"system.shoal.snapshots."  # then any text, which keeps the programs of one user apart


class Request(Message, frozen=True):
    """As in :class:`~shoalfs.mds.messages.UserRequest`."""

    take: str | None = None
    remove: Annotated[tuple[str, ...], msgspec.Meta(max_length=OWN_SNAPSHOTS_MAX)] = ()


Answer = UserListing | str
"""A text says why the request has failed."""


def ask(directory: str, what: str, request: Request) -> UserListing:
    """``what`` begins the message of a refusal. Raises UserError."""
    name = PREFIX + secrets.token_hex(8).encode()
    try:
        os.setxattr(directory, name, msgspec.msgpack.encode(request))
        answer: Answer = msgspec.msgpack.decode(os.getxattr(directory, name), type=Answer)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise too_old(directory) from error
        raise UserError(f"{what}: {error.strerror}: use a directory of yours, in a mount that is writable") from error
    if isinstance(answer, str):
        raise UserError(f"{what}: {answer}")
    return answer
