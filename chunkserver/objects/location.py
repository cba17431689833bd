"""Where the objects of a target are, as it stands in the configuration. Pure.

A URL names bucket and prefix: ``s3://bucket/prefix``, ``gs://``, ``az://container/prefix``, or ``file:///directory``.
It never has credentials in it, so it may be shown and logged.
"""

import re
from dataclasses import dataclass
from typing import Final

from shoalfs.base.errors import UserError

SCHEMES: Final = ("s3", "gs", "az", "file")
_URL: Final = re.compile(r"(s3|gs|az)://([a-zA-Z0-9][a-zA-Z0-9._-]{1,62})((?:/[a-zA-Z0-9!_.*'()-]+)*)/?")
_FILE: Final = re.compile(r"file://(/[^\0]*[^\0/])/?")
_ENDPOINT: Final = re.compile(r"https?://[^/@\s]+(/[^@\s?#]*)?")


@dataclass(frozen=True)
class ObjectLocation:
    """The address of a bucket, and how to use it.

    ``endpoint`` is for a store that is not its provider's own. ``credentials_file`` is on this machine; see
    credentials.py. ``compression`` is "zstd" or empty, for the objects that this server makes.
    """

    url: str
    endpoint: str = ""
    region: str = ""
    credentials_file: str = ""
    compression: str = ""

    def __post_init__(self) -> None:
        """Raise UserError if the location is invalid."""
        if not (_URL.fullmatch(self.url) or _FILE.fullmatch(self.url)) or "/../" in f"{self.url}/":
            raise UserError(
                f"{_without_secrets(self.url)}: expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX "
                "or file:///DIRECTORY, without user, password or query"
            )
        if self.endpoint and not _ENDPOINT.fullmatch(self.endpoint):
            raise UserError(
                f"{_without_secrets(self.endpoint)}: expected an endpoint like https://HOST:PORT, without user or query"
            )
        if self.compression not in ("", "zstd"):
            raise UserError(
                f"{self.url}: compression {self.compression[:20]!r} is not known: use zstd, or leave it out"
            )
        if self.scheme == "file" and (self.endpoint or self.region or self.credentials_file):
            raise UserError(f"{self.url}: a local directory has no endpoint, region or credentials")

    @property
    def scheme(self) -> str:
        return self.url.partition(":")[0]

    @property
    def bucket(self) -> str:
        """The bucket, or the directory of a ``file`` URL."""
        local = _FILE.fullmatch(self.url)
        return local[1] if local else self.url.split("/")[2]

    @property
    def prefix(self) -> str:
        """The path within the bucket, without a slash at either end; empty for all of the bucket."""
        return "" if self.scheme == "file" else "/".join(self.url.split("/")[3:]).strip("/")


def _without_secrets(url: str) -> str:
    """The URL as far as it can be shown: what stands before an @ or behind a ? may be a password."""
    scheme, separator, rest = url.partition("://")
    return f"{scheme}{separator}{rest.rpartition('@')[2].partition('?')[0]}"[:200]
