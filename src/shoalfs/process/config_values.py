"""Values of the configuration that have a notation of their own: sizes and addresses."""

import re
from typing import Final

from shoalfs.base import values

UNIX_PATH_BYTES_MAX: Final = 107
"""sockaddr_un holds 108 bytes with the closing NUL; see unix(7)."""

_TCP: Final = re.compile(r"tcp:(\[[0-9A-Fa-f:.%]+\]|[^:\[\]/\s]+):(\d{1,5})")


class ByteSize(int):
    """A number of bytes; in the file an integer or text such as "64KiB" (`base/values.py`).

    This type is only for the configuration. Code that makes options from it converts it to ``int``, and an
    :class:`Address` to ``str``, because messages carry only plain types.
    """

    @classmethod
    def parse(cls, value: object) -> ByteSize:
        """Parse a size. Raises ValueError, which says what is expected, unless ``value`` is a size."""
        return cls(values.size_bytes(value if isinstance(value, str) else repr(value)))


class Address(str):
    """Where a service listens: "unix:/path/to.sock" or "tcp:host:port" ("tcp:[::1]:7400")."""

    @classmethod
    def parse(cls, value: object) -> Address:
        """Parse an address. Raises ValueError, which says what is expected, unless ``value`` is an address."""
        text = value if isinstance(value, str) else ""
        if text.startswith("unix:/"):
            length = len(text.removeprefix("unix:").encode())
            if length > UNIX_PATH_BYTES_MAX:
                raise ValueError(
                    f"socket path of {length} bytes, the kernel allows {UNIX_PATH_BYTES_MAX}: "
                    "choose a directory with a shorter path"
                )
            return cls(text)
        match = _TCP.fullmatch(text)
        if match is None or int(match[2]) > 65_535:
            raise ValueError(f'expected "unix:/path" or "tcp:host:port", got {value!r}')
        return cls(text)


class HostPort(str):
    """Where HTTP is served: "127.0.0.1:9740" or "[::1]:9740". Empty: nowhere."""

    @classmethod
    def parse(cls, value: object) -> HostPort:
        """Parse "host:port". Raises ValueError, which says what is expected."""
        match = _TCP.fullmatch(f"tcp:{value}") if isinstance(value, str) else None
        if value != "" and (match is None or int(match[2]) > 65_535):
            raise ValueError(f'expected "host:port" such as "127.0.0.1:9740", got {value!r}')
        return cls(value)

    @property
    def host(self) -> str:
        return self.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        return int(self.rpartition(":")[2])
