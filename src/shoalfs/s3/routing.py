"""Which operation a request asks for: a table of operations, and the choice among its rows. Pure."""

import enum
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Request, Response

Run = Callable[[Request, Any], Awaitable[Response]]
"""An operation. Its second argument is the cluster's client (`client`), acting as the caller, with the served directory
as its root: bucket and key are the path ``/BUCKET/KEY``."""

FORM_UPLOAD: Final = "PostObject"  # its signature, key and headers are in its body


class About(enum.Enum):
    """What a request is about."""

    SERVICE = "service"
    BUCKET = "bucket"
    KEY = "key"


@dataclass(frozen=True, slots=True)
class Operation:
    """One row of the table. ``marker`` is the query parameter that asks for this operation (``uploads``, say); without
    one it is the operation of all requests with this method that no marker was found for."""

    name: str  # as S3 calls it
    method: str
    about: About
    run: Run
    marker: str = ""
    writes: bool = False  # keys that may only read are refused


def about(bucket: str, key: str) -> About:
    if key:
        return About.KEY
    return About.BUCKET if bucket else About.SERVICE


def markers(query: Mapping[str, str]) -> list[str]:
    """The parameters in the form in which S3 selects an operation: a word without a value, as in ``?acl``."""
    return [name for name, value in query.items() if not value and name[:1].isalpha()]


class Routes:
    """A table of operations, prepared for quick choices."""

    def __init__(self, table: Sequence[Operation]) -> None:
        self._rows: dict[tuple[str, About], list[Operation]] = {}
        for row in table:
            self._rows.setdefault((row.method, row.about), []).append(row)

    def choose(self, method: str, subject: About, query: Mapping[str, str]) -> Operation:
        """The first row that fits. HEAD is a method of its own. Raises S3Error if there is none."""
        for row in self._rows.get((method, subject), ()):
            if not row.marker or row.marker in query:
                return row
        if markers(query):
            raise S3Error(Code.NotImplemented)
        raise S3Error(Code.MethodNotAllowed, details={"Method": method, "ResourceType": subject.name})
