"""Request and Response: what the HTTP server, the gateway and the operations give each other."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from shoalfs.base.buffers import Buffer


@dataclass(frozen=True, slots=True)
class Checksum:
    """A checksum of an object or a part, as the headers have it: ``algorithm`` is "CRC32", "CRC32C", "CRC64NVME",
    "SHA256" and others of `checksums.py`, ``value`` is base64."""

    algorithm: str
    value: str


class Body(Protocol):
    """What the client sends with a request, without transfer and aws-chunked encoding.

    It is verified while it is read, once. The last step raises S3Error if the signature, the length, Content-MD5 or a
    checksum is wrong, so an operation may make the bytes visible only after it has read to the end.
    """

    @property
    def size_bytes(self) -> int | None:
        """How many bytes will come; None if the client has not said that."""

    def __aiter__(self) -> AsyncIterator[Buffer]: ...

    async def read_all(self, limit_bytes: int) -> bytes:
        """The whole body. Raises S3Error if it is larger than ``limit_bytes``."""

    @property
    def md5(self) -> bytes:
        """The MD5 digest of what was read: 16 bytes. Only after the end."""

    @property
    def checksum(self) -> Checksum:
        """The checksum of what was read: the client's, or CRC64NVME if it sent none. Only after the end."""


class Caller(NamedTuple):
    """The authenticated user, and the restrictions of the access key."""

    user: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    bucket: str = ""  # the only bucket that the key may use; empty: any
    read_only: bool = False
    is_anonymous: bool = False
    key_id: str = "anonymous"


class ChangeMeter(Protocol):
    """Counts changes, and waits as their limit demands (`fs/vfs/meters.py`)."""

    @property
    def limits_changes(self) -> bool: ...

    async def use(self, *, changes: int) -> None: ...


class Request(NamedTuple):
    """One request whose signature is right.

    Text is decoded from UTF-8. Names in ``headers`` are lower case; values of a header that came more than once are
    joined with ",". A query parameter without a value has the value "".
    """

    method: str
    bucket: str  # empty: the request is about the service
    key: str  # empty: it is about the bucket
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: Body
    caller: Caller
    id: str  # of this request, in its answer and in the log
    meter: ChangeMeter | None = None  # of its access key, if it writes


@dataclass(frozen=True, slots=True)
class Response:
    """An answer. The server adds Date, Server, x-amz-request-id and what frames the body.

    ``size_bytes`` is needed for a body that comes in pieces, and for the answer to HEAD, which has no body; without it
    pieces are sent in HTTP chunks. ``close`` is called once, when the answer is sent or the client has gone, also if no
    piece was ever asked for.
    """

    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Buffer | AsyncIterator[Buffer] = b""
    size_bytes: int | None = None
    close: Callable[[], Awaitable[None]] | None = None

    @property
    def length(self) -> int | None:
        """The length of the body, or of that which GET would have; None if it is not known."""
        if self.size_bytes is None and not isinstance(self.body, AsyncIterator):
            return len(self.body)
        return self.size_bytes


XML: Final = {"content-type": "application/xml"}
