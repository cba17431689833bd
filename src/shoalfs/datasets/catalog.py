"""The names of data sets and their versions.

A data set is a directory. Each version is a sealed file DIGEST.erofs in it, and each tag a symlink to one. So quotas,
grants, pools and permissions are those of that directory. All functions raise OSError.
"""

import errno
import os
import re
import secrets
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final, NamedTuple, Self

import msgspec

from shoalfs.client.client import AsyncClient
from shoalfs.client.file import AsyncFile
from shoalfs.client.permissions import Permissions
from shoalfs.client.private_copies import permissions_at
from shoalfs.datasets.manifest import BLOCK, BadImage, Header
from shoalfs.host.mount_attributes import INODE, Described
from shoalfs.host.typed_paths import TypedPath, read_path
from shoalfs.mds.messages import Inode

HOME: Final = "/frozen"  # of the data sets whose names are no absolute paths
SUFFIX: Final = ".erofs"
SHORT: Final = 12  # digits of a digest that are shown

_WORD: Final = r"[A-Za-z0-9_][A-Za-z0-9_.+-]{0,127}"
_REFERENCE: Final = re.compile(rf"({_WORD}|(?:/{_WORD}){{1,24}})(?::({_WORD})|@([0-9a-f]{{8,64}}))?")
_IMAGE: Final = re.compile(r"([0-9a-f]{64})\.erofs")


class Reference(NamedTuple):
    """NAME, NAME:TAG or NAME@DIGEST. ``digest`` may be the beginning of one."""

    directory: str
    tag: str = ""
    digest: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the name of a version. Raises ValueError."""
        found = _REFERENCE.fullmatch(text)
        if found is None or (found[2] or "").endswith(SUFFIX):
            raise ValueError(
                f"{text[:200]!r}: expected NAME:TAG, of letters, digits and _.+-, or NAME@DIGEST with 8 to 64 digits"
            )
        return cls(os.path.join(HOME, found[1]), found[2] or "", found[3] or "")

    @property
    def name(self) -> str:
        above, name = os.path.split(self.directory)
        return name if above == HOME else self.directory

    @property
    def image_path(self) -> str:
        """The path of the version's image. The reference must have a whole digest."""
        return f"{self.directory}/{self.digest}{SUFFIX}"

    def at(self, digest: str) -> Reference:
        return Reference(self.directory, "", digest)

    def __str__(self) -> str:
        return self.name + (f":{self.tag}" if self.tag else f"@{self.digest}" if self.digest else "")


def read_name(text: str) -> tuple[Reference, TypedPath | None]:
    """Parse a name whose directory may be any path of `host/typed_paths.py`. Also returns that path, if it leads into a
    mount. Raises ValueError, and UserError for a relative path elsewhere."""
    found = re.fullmatch(r"(.*/[^/:@]*)([^/]*)", text)
    if found is None:
        return Reference.parse(text), None
    path = read_path(found[1])
    return Reference.parse(path.path + found[2]), path if path.mount else None


@dataclass(frozen=True, slots=True)
class Listed:
    """A version. ``problem``: why its header cannot be read; then the numbers are unknown."""

    name: str
    digest: str
    tags: tuple[str, ...]
    created_ns: int
    uid: int
    files: int | None = None
    size_bytes: int | None = None
    new_bytes: int | None = None
    problem: str = ""


def digest_in(name: str | bytes) -> str | None:
    """The digest in the name of an image."""
    found = _IMAGE.fullmatch(os.fsdecode(name))
    return found[1] if found else None


def choose(reference: Reference, names: list[str]) -> Reference:
    """The one version that ``reference`` means. ``names``: the target of its tag, or those in its directory."""
    if not (reference.tag or reference.digest):
        raise OSError(errno.EINVAL, f"{reference}: no version is named: add :TAG or @DIGEST")
    digests = [digest for digest in map(digest_in, names) if digest and digest.startswith(reference.digest)]
    if not digests:
        raise FileNotFoundError(errno.ENOENT, f"{reference}: no such version: see `shoal dataset list`")
    if len(digests) > 1:
        raise OSError(errno.EINVAL, f"{reference}: several versions begin like this: give more digits")
    return reference.at(digests[0])


async def resolve(client: AsyncClient, reference: Reference) -> Reference:
    """The version with its whole digest."""
    names = []
    with suppress(FileNotFoundError):
        if reference.tag:
            names = [os.fsdecode(await client.readlink(f"{reference.directory}/{reference.tag}"))]
        else:
            names = [entry.name for entry in await client.scandir(reference.directory)]
    return choose(reference, names)


async def limits_of(client: AsyncClient, dataset: Reference) -> list[Permissions]:
    """Whom the directory of a data set, and each one above it, lets through to its versions."""
    return [(await permissions_at(client, up)).for_contents() for up in PurePath(dataset.image_path).parents]


async def is_public(client: AsyncClient, version: Reference) -> bool:
    """Whether every user may read the version."""
    limits = [await permissions_at(client, version.image_path), *await limits_of(client, version)]
    return not any(one.is_private for one in limits)


async def tags(client: AsyncClient, dataset: Reference) -> dict[str, str]:
    """The digest of each tag."""
    found = {}
    for entry in await client.scandir(dataset.directory):
        if entry.status.is_symlink and re.fullmatch(_WORD, entry.name):
            with suppress(FileNotFoundError):  # removed meanwhile
                found[entry.name] = (await resolve(client, Reference(dataset.directory, entry.name))).digest
    return found


async def versions(client: AsyncClient, dataset: Reference) -> list[Listed]:
    """The versions of a data set, the oldest first."""
    tagged, found = sorted((await tags(client, dataset)).items()), []
    for entry in await client.scandir(dataset.directory):
        if (digest := digest_in(entry.name)) and entry.status.is_file:
            own = tuple(tag for tag, target in tagged if target == digest)
            known = dataset.name, digest, own, entry.status.mtime_ns, entry.status.uid
            header = await _header(client, dataset.at(digest))
            if isinstance(header, str):
                found.append(Listed(*known, problem=header))
            else:
                found.append(Listed(*known, header.files, header.size_bytes, header.new_bytes))
    return sorted(found, key=lambda one: one.created_ns)


async def newest_of(client: AsyncClient, dataset: Reference, uid: int) -> Reference | None:
    """This user's newest version whose header can be read."""
    for entry in sorted(await client.scandir(dataset.directory), key=lambda entry: entry.status.mtime_ns)[::-1]:
        if (digest := digest_in(entry.name)) and entry.status.is_file and entry.status.uid == uid:
            version = dataset.at(digest)
            if isinstance(await _header(client, version), Header):
                return version
    return None


class NotSealed(BadImage):
    """The image may be intact."""


async def inode_of(image: AsyncFile) -> Inode:
    return msgspec.json.decode(await image.get_xattr(INODE.decode()), type=Described).inode


def sealed_inode(described: bytes) -> Inode:
    """Return an image's inode from its attribute INODE. Raises BadImage unless it is sealed."""
    inode = msgspec.json.decode(described, type=Described).inode
    if not inode.is_sealed:
        raise NotSealed("the image is not sealed, as after a plain copy: run `shoal dataset seal`")
    return inode


async def _header(client: AsyncClient, version: Reference) -> Header | str:
    """Return an image's header, or why it has none that can be read."""
    try:
        first = await client.read(version.image_path, 0, BLOCK)
        return Header.decode(first, sealed_inode(await client.get_xattr(version.image_path, INODE.decode())).size_bytes)
    except OSError as error:
        if not isinstance(error, PermissionError | FileNotFoundError | BadImage) and error.errno != errno.EIO:
            raise
        return str(error.strerror)


async def all_versions(client: AsyncClient) -> list[Listed]:
    """The versions of all data sets in HOME that the user may list."""
    found = []
    for entry in sorted(await client.scandir(HOME)) if await client.exists(HOME) else ():
        if entry.status.is_dir:
            with suppress(PermissionError, FileNotFoundError):
                found += await versions(client, Reference(f"{HOME}/{entry.name}"))
    return found


async def set_tag(client: AsyncClient, version: Reference, tag: str, *, move: bool) -> None:
    """Readers see the old version or the new one. ``move`` False: raises FileExistsError if another has the tag."""
    path, target = f"{version.directory}/{tag}", version.digest + SUFFIX
    try:
        await client.symlink(target, path)
    except FileExistsError:
        if await client.readlink(path) == target.encode():
            return
        if not move:
            remedy = f"choose another, or run `shoal dataset tag --move {version.name}@{version.digest[:SHORT]} {tag}`"
            raise FileExistsError(
                errno.EEXIST, f"{version.name}:{tag}: another version has this tag: {remedy}"
            ) from None
        hidden = f"{version.directory}/.tag-{secrets.token_hex(8)}"
        await client.symlink(target, hidden)
        await client.rename(hidden, path)


async def remove(client: AsyncClient, reference: Reference) -> bool:
    """Remove a tag, and its version unless that has another; or a version with all its tags. Returns whether the
    version was removed. Tags go first, so none is ever without its version."""
    version = await resolve(client, reference)
    own = [tag for tag, digest in (await tags(client, version)).items() if digest == version.digest]
    for tag in [reference.tag] if reference.tag else own:
        await client.unlink(f"{version.directory}/{tag}")
    if reference.tag and len(own) > 1:
        return False
    with suppress(FileNotFoundError):  # by rm(1), which left the tag
        await client.unlink(version.image_path)
    return True
