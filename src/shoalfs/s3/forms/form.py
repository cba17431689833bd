"""Form: reads a multipart/form-data body. The fields before the file are kept; the file is passed on in pieces.

The fields come from a client that has shown no key yet, so their size, their number and their time are bounded.
"""

from collections import deque
from typing import Final

import trio
from multipart import MultipartError, MultipartSegment, PushMultipartParser, parse_options_header

from shoalfs.base.limits import KIB
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.forms.fields import has_meaning
from shoalfs.s3.forms.policy import Sizes
from shoalfs.s3.limits import FORM_BYTES_MAX, HEADERS_MAX
from shoalfs.s3.request_body import BodySource

_FIELDS_S: Final = 20.0
_BOUNDARY_MAX: Final = 256  # characters; RFC 2046 allows 70
_STEP_BYTES: Final = 4 * KIB  # parsed at a time outside of the file, so that the limit is nearly exact

_Event = MultipartSegment | bytes | bytearray | None  # a field begins; some of its bytes; it ends


class Form:
    """Reads one form.

    After :meth:`read_fields` it is the :class:`BodySource` of the file. All methods raise S3Error.
    """

    def __init__(self, body: BodySource, content_type: str) -> None:
        kind, options = parse_options_header(content_type)  # type: ignore[no-untyped-call]  # not annotated
        if kind != "multipart/form-data":
            raise S3Error(Code.MethodNotAllowed, "POST to a bucket needs a body of the type multipart/form-data.")
        boundary = options.get("boundary", "")
        if not 0 < len(boundary) <= _BOUNDARY_MAX or not boundary.isascii() or not boundary.isprintable():
            raise S3Error(Code.MalformedPOSTRequest, "Content-Type has no valid boundary.")
        self.nursery = body.nursery
        self.size_bytes: int | None = None  # a form does not announce it
        self.sizes = Sizes()
        self.filename = ""
        self._body = body
        self._parser = PushMultipartParser(boundary, max_segment_count=HEADERS_MAX)
        self._unparsed = memoryview(b"")
        self._events: deque[_Event] = deque()
        self._is_in_file = False
        self._file_bytes = 0
        self._other_bytes = 0

    async def read_fields(self) -> dict[str, str]:
        """The fields before the file, by their names in lower case."""
        fields: dict[str, str] = {}
        with trio.move_on_after(_FIELDS_S):
            while isinstance(field := await self._next(), MultipartSegment):
                name = (field.name or "").lower()
                if name == "file":
                    self.filename, self._is_in_file = field.filename or "", True
                    return fields
                if name in fields:
                    raise S3Error(Code.InvalidArgument, f"The form has the field {name} twice.")
                try:
                    fields[name] = (await self._value()).decode()
                except UnicodeDecodeError:
                    raise S3Error(Code.InvalidArgument, f"The field {name} is not in UTF-8.") from None
            raise S3Error(Code.InvalidArgument, "The form has no field called file.")
        raise S3Error(Code.RequestTimeout)

    async def receive(self) -> bytes:
        """The next piece of the file. Empty at its end, if the form is complete and the size within ``sizes``."""
        if not self._is_in_file:
            return b""
        piece = await self._next()
        if isinstance(piece, bytes | bytearray):
            self._file_bytes += len(piece)
            if self._file_bytes > self.sizes.most:
                raise S3Error(Code.EntityTooLarge, details={"MaxSizeAllowed": str(self.sizes.most)})
            return bytes(piece)
        self._is_in_file = False
        if self._file_bytes < self.sizes.least:
            details = {"ProposedSize": str(self._file_bytes), "MinSizeAllowed": str(self.sizes.least)}
            raise S3Error(Code.EntityTooSmall, "The file is smaller than the policy allows.", details=details)
        while isinstance(field := await self._next(), MultipartSegment):  # such as a button
            if has_meaning((field.name or "").lower()):
                raise S3Error(Code.InvalidArgument, f"The field {field.name} comes after the file: put it before.")
            await self._value()
        return b""

    async def _value(self) -> bytes:
        value = bytearray()
        while isinstance(piece := await self._next(), bytes | bytearray):
            value += piece
        return bytes(value)

    async def _next(self) -> _Event:
        """Return the parser's next event, reading as needed; None at the end of a part, and of a complete form."""
        try:
            while not self._events and not self._parser.closed:
                self._events.extend(self._parser.parse(await self._take()))
        except MultipartError as error:
            raise S3Error(Code.MalformedPOSTRequest, f"The form cannot be read: {error}.") from error
        return self._events.popleft() if self._events else None

    async def _take(self) -> bytes:
        """The next bytes for the parser; none at the end of the body."""
        if not self._unparsed:
            self._unparsed = memoryview(await self._body.receive())
        size_bytes = len(self._unparsed) if self._is_in_file else min(len(self._unparsed), _STEP_BYTES)
        if not self._is_in_file:
            if size_bytes and self._other_bytes >= FORM_BYTES_MAX:
                raise S3Error(Code.MaxPostPreDataLengthExceededError)
            self._other_bytes += size_bytes
        taken, self._unparsed = self._unparsed[:size_bytes], self._unparsed[size_bytes:]
        return bytes(taken)
