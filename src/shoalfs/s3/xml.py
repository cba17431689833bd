"""XML of answers and requests.

Text of users is escaped. What XML 1.0 cannot hold, most control characters, becomes U+FFFD; clients that need the exact
names ask for ``encoding-type=url`` (:func:`url_encoded`). Requests may have neither a DTD nor entities of their own.

Pure.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Final
from urllib.parse import quote
from xml.parsers import expat

from shoalfs.s3 import checksums
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Checksum

DECLARATION: Final = b'<?xml version="1.0" encoding="UTF-8"?>\n'
KEYS_MAX: Final = 1000  # in one DeleteObjects
PARTS_MAX: Final = 10_000

Content = str | int | bool | None | Mapping[str, "Content"] | Sequence["Content"]
"""What is in an element: text, a number, or elements by their names. A sequence is one element for each, None none."""

_NAMESPACE: Final = "http://s3.amazonaws.com/doc/2006-03-01/"
_NO_XML: Final = re.compile("[^\t\n\r\u0020-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_MARKUP: Final = re.compile('[&<>\r"]')
_ESCAPES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", "\r": "&#13;", '"': "&quot;"}
_DEPTH_MAX: Final = 8
_ELEMENTS_MAX: Final = 8 * PARTS_MAX
_DIGITS_MAX: Final = 9


def document(root: str, content: Content, *, namespace: bool = True) -> bytes:
    """A whole document. Errors are the only ones without a namespace."""
    parts = [DECLARATION.decode()]
    _write(parts, root, content)
    if namespace:
        parts[1] = f'<{root} xmlns="{_NAMESPACE}">'
    return "".join(parts).encode()


def _write(parts: list[str], name: str, content: Content) -> None:
    if content is None:
        return
    if isinstance(content, str):
        parts += (f"<{name}>", escaped(content), f"</{name}>")
    elif isinstance(content, bool):
        parts += (f"<{name}>", "true" if content else "false", f"</{name}>")
    elif isinstance(content, int):
        parts += (f"<{name}>", str(content), f"</{name}>")
    elif isinstance(content, Mapping):
        parts.append(f"<{name}>")
        for inner, value in content.items():
            _write(parts, inner, value)
        parts.append(f"</{name}>")
    else:
        for value in content:
            _write(parts, name, value)


def escaped(text: str) -> str:
    return _MARKUP.sub(lambda found: _ESCAPES[found[0]], _NO_XML.sub("\ufffd", text))


def url_encoded(text: str) -> str:
    """A name in an answer for ``encoding-type=url``."""
    return quote(text, safe="/", errors="surrogateescape")


@dataclass(slots=True)
class Element:
    """An element of a request. Names have no namespace; ``text`` is what is directly in it."""

    name: str
    text: str = ""
    children: list[Element] = field(default_factory=list)

    def all(self, name: str) -> list[Element]:
        return [child for child in self.children if child.name == name]

    def only(self, *names: str) -> Element:
        """This element. Raises S3Error if it has a child with another name, which would be ignored."""
        for child in self.children:
            if child.name not in names:
                raise S3Error(Code.MalformedXML, f"{child.name} is not supported in {self.name}.")
        return self

    def value(self, name: str) -> str | None:
        """The text of the only child ``name``; None if there is none. Raises S3Error if there are more."""
        found = self.all(name)
        if len(found) > 1:
            raise S3Error(Code.MalformedXML, f"{self.name} has more than one {name}.")
        return found[0].only().text if found else None

    def needed(self, name: str) -> str:
        value = self.value(name)
        if value is None:
            raise S3Error(Code.MalformedXML, f"{self.name} has no {name}.")
        return value


def parse(text: bytes, root: str) -> Element:
    """Parse a document whose root is ``root``. Raises S3Error if it is none."""
    parser = expat.ParserCreate(namespace_separator="}")
    top = Element("")
    path: list[tuple[Element, list[str]]] = [(top, [])]
    left = count(_ELEMENTS_MAX, -1)

    def start(name: str, _attributes: Mapping[str, str]) -> None:
        element = Element(name.rpartition("}")[2])
        if len(path) > _DEPTH_MAX or not next(left):
            raise S3Error(Code.MalformedXML, "The XML has too many elements.")
        path[-1][0].children.append(element)
        path.append((element, []))

    def end(_name: str) -> None:
        element, pieces = path.pop()
        element.text = "".join(pieces)

    def data(piece: str) -> None:
        path[-1][1].append(piece)

    def refuse(*_: object) -> None:
        raise S3Error(Code.MalformedXML, "The XML may not have a DTD.")

    parser.buffer_text = True
    parser.StartElementHandler, parser.EndElementHandler, parser.CharacterDataHandler = start, end, data
    parser.StartDoctypeDeclHandler = refuse
    try:
        parser.Parse(text, True)
    except (expat.ExpatError, ValueError, LookupError) as error:  # the latter two: an encoding that is unknown
        raise S3Error(Code.MalformedXML, f"The XML is not well-formed: {error}.") from error
    if top.children[0].name != root:
        raise S3Error(Code.MalformedXML, f"The XML should begin with {root}.")
    return top.children[0]


@dataclass(frozen=True, slots=True)
class ObjectToDelete:
    """An object to delete, with the conditions on it as the client wrote them. None: no such condition."""

    key: str
    version: str | None
    etag: str | None
    size: str | None = None
    modified: str | None = None

    @property
    def is_conditional(self) -> bool:
        return (self.etag, self.size, self.modified) != (None, None, None)


def keys_to_delete(text: bytes) -> tuple[list[ObjectToDelete], bool]:
    """The objects that DeleteObjects names, and whether only errors are to be answered."""
    root = parse(text, "Delete").only("Object", "Quiet")
    objects = root.all("Object")
    if not 0 < len(objects) <= KEYS_MAX:
        raise S3Error(Code.MalformedXML, f"Delete must name 1 to {KEYS_MAX} objects.")
    optional = ("VersionId", "ETag", "Size", "LastModifiedTime")
    named = [
        ObjectToDelete(found.only("Key", *optional).needed("Key"), *map(found.value, optional)) for found in objects
    ]
    return named, (root.value("Quiet") or "").strip().lower() == "true"


@dataclass(frozen=True, slots=True)
class RequestedPart:
    """A part that CompleteMultipartUpload names."""

    number: int
    etag: str  # without quotes
    checksum: Checksum | None


def parts_to_join(text: bytes) -> list[RequestedPart]:
    """The parts of CompleteMultipartUpload, in the order in which they are named."""
    found = parse(text, "CompleteMultipartUpload").only("Part").all("Part")
    if not 0 < len(found) <= PARTS_MAX:
        raise S3Error(Code.MalformedXML, f"CompleteMultipartUpload must name 1 to {PARTS_MAX} parts.")
    return [
        RequestedPart(_number(part.needed("PartNumber")), part.needed("ETag").strip('"'), _checksum(part))
        for part in found
    ]


def _number(text: str) -> int:
    if not text.isascii() or not text.isdecimal() or len(text) > _DIGITS_MAX:
        raise S3Error(Code.MalformedXML, "A part has no number.")
    return int(text)


def _checksum(part: Element) -> Checksum | None:
    """Return a part's checksum, if it has one.

    Its element is called as the header, but in another way: ChecksumCRC32.
    """
    names = [child.name for child in part.children if child.name.startswith("Checksum")]
    part.only("PartNumber", "ETag", "Size", "LastModified", *names)  # some clients pass on all that ListParts said
    return checksums.sent({checksums.header(name.removeprefix("Checksum")): part.needed(name) for name in names})


def tags(text: bytes, tags_max: int) -> dict[str, str]:
    """The tags of a Tagging request."""
    sets = parse(text, "Tagging").only("TagSet").all("TagSet")
    if len(sets) != 1:
        raise S3Error(Code.MalformedXML, "Tagging must have one TagSet.")
    found = [(tag.only("Key", "Value").needed("Key"), tag.needed("Value")) for tag in sets[0].only("Tag").children]
    return checked_tags(found, tags_max)


def checked_tags(found: Sequence[tuple[str, str]], tags_max: int) -> dict[str, str]:
    """Return tags as a dictionary. Raises S3Error if S3 does not allow these tags."""
    if len(found) > tags_max:
        raise S3Error(Code.InvalidTag, f"At most {tags_max} tags are allowed.")
    known = dict(found)
    if len(known) < len(found):
        raise S3Error(Code.InvalidTag, "A tag key is repeated.")
    if any(not 0 < len(key) <= 128 or len(value) > 256 for key, value in found):
        raise S3Error(Code.InvalidTag, "The key of a tag has 1 to 128 characters, its value at most 256.")
    return known


def bucket_region(text: bytes) -> str:
    """The region that CreateBucket asks for; empty if it asks for none."""
    if not text:
        return ""
    return parse(text, "CreateBucketConfiguration").only("LocationConstraint").value("LocationConstraint") or ""
