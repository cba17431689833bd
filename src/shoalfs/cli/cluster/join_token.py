"""JoinToken: the string that a machine needs to join a cluster.

``shoal1-`` and, in base64url without padding: msgpack of the fields, then their CRC-32. The checksum distinguishes a
token that was truncated in a terminal from one that the cluster does not know.
"""

import base64
import binascii
import re
from contextlib import suppress
from typing import Annotated, Final, TextIO

import msgspec

from shoalfs.base.certificate import RIGHTS
from shoalfs.base.errors import UserError
from shoalfs.base.method import Message
from shoalfs.mds.messages.roster import digest_of, token_id
from shoalfs.process.config import Address
from shoalfs.transport.wire.link_status import HostList

TEXT_CHARS_MAX: Final = 8192

_PREFIX: Final = "shoal1-"
_CHECKSUM_BYTES: Final = 4
# What editors, mail and chat programs put around a token, and into a line that they wrap.
_PASTED: Final = re.compile(r"""[\s\\"'`<>\u00ad\u200b\ufeff\u2018\u2019\u201c\u201d]""")


class JoinToken(Message, frozen=True):
    """The contents of a join token.

    ``role``, ``expires_s`` and ``name`` serve for checks before the cluster is asked, which decides by its own record.
    """

    nodes: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    fingerprint: bytes  # of the authority's certificate
    secret: bytes
    role: str
    expires_s: int
    name: str = ""  # the only one under which a machine can join with it; empty: any
    hosts: tuple[tuple[str, HostList], ...] = ()  # of the nodes that have several addresses, by their first

    @property
    def id(self) -> str:
        return token_id(digest_of(self.secret, self.name))

    def __str__(self) -> str:
        body = msgspec.msgpack.encode(self)
        return _PREFIX + base64.urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def parse(text: str) -> JoinToken:
    """Decode a token. Raises UserError, which never repeats the text: it may be most of a secret."""
    if len(text) > TEXT_CHARS_MAX:
        raise UserError(f"token: it has more than {TEXT_CHARS_MAX:,} characters: give only the token")
    text = _PASTED.sub("", text)
    if _PREFIX in text and not text.startswith(_PREFIX):
        raise UserError(f"token: there is text before it: give only the part from {_PREFIX} on")
    if not text.startswith(_PREFIX):
        raise UserError(f"token: expected a string that begins with {_PREFIX}, from `shoal cluster token create`")
    try:
        whole = base64.urlsafe_b64decode(f"{text.removeprefix(_PREFIX)}==")
        body = whole[:-_CHECKSUM_BYTES]
        if whole[-_CHECKSUM_BYTES:] != _checksum(body):
            raise ValueError("checksum")
        token = msgspec.msgpack.decode(body, type=JoinToken)
        if token.role not in RIGHTS or not all(Address.parse(node).startswith("tcp:") for node in token.nodes):
            raise ValueError("role or address")
    except ValueError, RecursionError, msgspec.DecodeError:
        raise UserError("token: it is truncated or altered: copy all of it again, and nothing else") from None
    return token


def read(lines: TextIO) -> JoinToken:
    """A token of one or more lines. No more is read once it is whole, or after an empty line: ``lines`` may be a
    terminal. Raises as :func:`parse`."""
    text = ""
    while len(text) <= TEXT_CHARS_MAX and (line := lines.readline(TEXT_CHARS_MAX + 1)):
        if text.strip() and not line.strip():
            break
        text += line
        with suppress(UserError):
            return parse(text)
    return parse(text)


def _checksum(body: bytes) -> bytes:
    return binascii.crc32(body).to_bytes(_CHECKSUM_BYTES, "big")
