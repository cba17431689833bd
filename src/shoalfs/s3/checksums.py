"""Checksums of objects: those that clients send, and those of objects that were uploaded in parts.

A checksum is of a whole object or part (FULL_OBJECT), or the checksum of the parts' checksums (COMPOSITE). The CRC of a
whole can be worked out from those of its parts, without reading it. Pure.
"""

import hashlib
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import xxhash
from awscrt import checksums as crt

from shoalfs.base.buffers import Buffer
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Checksum

DEFAULT: Final = "CRC64NVME"  # of objects that come without a checksum

PREFIX: Final = "x-amz-checksum-"
_NO_VALUES: Final = {f"{PREFIX}{name}" for name in ("algorithm", "mode", "type")}


class Hash(Protocol):
    """As those of hashlib."""

    def update(self, data: Buffer, /) -> None: ...

    def digest(self) -> bytes: ...


class _Crc:
    def __init__(self, step: Callable[[Buffer, int], int], size_bytes: int) -> None:
        self._step = step
        self._size_bytes = size_bytes
        self._value = 0

    def update(self, data: Buffer, /) -> None:
        self._value = self._step(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size_bytes, "big")


@dataclass(frozen=True, slots=True)
class Algorithm:
    """One kind of checksum.

    ``join`` gives the CRC of two pieces together from that of each and the length of the second.
    """

    new: Callable[[], Hash]
    size_bytes: int
    join: Callable[[int, int, int], int] | None = None


ALGORITHMS: Final[Mapping[str, Algorithm]] = {
    "CRC32": Algorithm(lambda: _Crc(zlib.crc32, 4), 4, crt.combine_crc32),
    "CRC32C": Algorithm(lambda: _Crc(crt.crc32c, 4), 4, crt.combine_crc32c),
    "CRC64NVME": Algorithm(lambda: _Crc(crt.crc64nvme, 8), 8, crt.combine_crc64nvme),
    "MD5": Algorithm(lambda: hashlib.md5(usedforsecurity=False), 16),
    "SHA1": Algorithm(lambda: hashlib.sha1(usedforsecurity=False), 20),
    "SHA256": Algorithm(hashlib.sha256, 32),
    "SHA512": Algorithm(hashlib.sha512, 64),
    "XXHASH3": Algorithm(xxhash.xxh3_64, 8),
    "XXHASH64": Algorithm(xxhash.xxh64, 8),
    "XXHASH128": Algorithm(xxhash.xxh3_128, 16),
}


def header(algorithm: str) -> str:
    """The header that has the value of a checksum."""
    return PREFIX + algorithm.lower()


def sent(headers: Mapping[str, str]) -> Checksum | None:
    """The checksum in the headers of a request, or in its trailer. Raises S3Error if it is no checksum, or not one."""
    names = [name for name in headers if name.startswith(PREFIX) and name not in _NO_VALUES]
    if not names:
        return None
    if len(names) > 1:
        raise S3Error(Code.InvalidRequest, "There may be only one x-amz-checksum- header.")
    algorithm = algorithm_of(names[0])
    value = headers[names[0]]
    if not _is_digest(value, ALGORITHMS[algorithm].size_bytes):
        raise S3Error(Code.BadDigest, f"The value of {names[0]} is not a base64-encoded checksum.")
    return Checksum(algorithm, value)


def algorithm_of(name: str) -> str:
    """The algorithm of the header ``name``. Raises S3Error if there is none."""
    algorithm = name.removeprefix(PREFIX).upper()
    if not name.startswith(PREFIX) or algorithm not in ALGORITHMS:
        raise S3Error(Code.InvalidRequest, f"{name} is not a supported checksum algorithm.")
    return algorithm


def asked(headers: Mapping[str, str]) -> str:
    """The algorithm in x-amz-checksum-algorithm; empty if there is none. Raises S3Error if it is unknown."""
    algorithm = headers.get(f"{PREFIX}algorithm", "").upper()
    if algorithm and algorithm not in ALGORITHMS:
        raise S3Error(Code.InvalidRequest, f"{algorithm} is not a supported checksum algorithm.")
    return algorithm


def content_md5(headers: Mapping[str, str]) -> bytes | None:
    """The digest in Content-MD5. Raises S3Error if it is none."""
    value = headers.get("content-md5")
    if value is None:
        return None
    if not _is_digest(value, 16):
        raise S3Error(Code.InvalidDigest, details={"Content-MD5": value})
    return b64decode(value)


def _is_digest(value: str, size_bytes: int) -> bool:
    try:
        return len(b64decode(value, validate=True)) == size_bytes
    except ValueError:
        return False


def of_digest(algorithm: str, digest: bytes) -> Checksum:
    return Checksum(algorithm, b64encode(digest).decode())


def composite(parts: Sequence[Checksum]) -> Checksum:
    """The checksum of the checksums of ``parts``, which all have one algorithm, and their number."""
    algorithm = parts[0].algorithm
    whole = ALGORITHMS[algorithm].new()
    for part in parts:
        assert part.algorithm == algorithm
        whole.update(b64decode(part.value))
    return Checksum(algorithm, f"{b64encode(whole.digest()).decode()}-{len(parts)}")


def of_whole(parts: Sequence[tuple[Checksum, int]]) -> Checksum:
    """The checksum of an object from those of its parts, each with its length in bytes. Raises S3Error if the algorithm
    cannot do that."""
    algorithm = parts[0][0].algorithm
    join = ALGORITHMS[algorithm].join
    if join is None:
        raise S3Error(Code.InvalidRequest, f"{algorithm} has no checksum of the type FULL_OBJECT for parts.")
    whole = 0
    for part, size_bytes in parts:
        assert part.algorithm == algorithm
        whole = join(whole, int.from_bytes(b64decode(part.value), "big"), size_bytes)
    return of_digest(algorithm, whole.to_bytes(ALGORITHMS[algorithm].size_bytes, "big"))
