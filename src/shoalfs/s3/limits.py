"""What one client may ask of the gateway. `docs/guide/s3.md` has the same numbers."""

from dataclasses import dataclass
from typing import Final

from shoalfs.base.limits import KIB, MIB

HEAD_BYTES_MAX: Final = 32 * KIB  # request line and headers together
HEADERS_MAX: Final = 100
FORM_BYTES_MAX: Final = 64 * KIB  # of a form without its file
XML_BYTES_MAX: Final = 2 * MIB  # of a request: 1,000 keys to delete, or 10,000 parts with their checksums


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of connections. Times are in seconds."""

    connections: int = 1000
    idle_s: float = 60.0  # between two requests
    head_s: float = 20.0  # from the first byte of a request to the end of its headers
    silence_s: float = 60.0  # until the next bytes of a body come, or until the client has taken the next 256 KiB
    discard_s: float = 10.0  # for discarding the rest of a refused body, so that the client can read the error
    end_s: float = 5.0  # for requests in progress when the gateway ends
