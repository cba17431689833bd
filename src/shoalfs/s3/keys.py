"""Access keys: which exist, whom they act as, and their secrets.

A key is a file that only root can read, ``/.shoal-s3/keys/ID`` in the served directory. Its secret is worked out from
its id and the master key of the gateways, which is not in the cluster: so neither a dump nor the metadata shows it.
A gateway looks at the file for each request. The lease on it makes that cheap, and a revoked key ends on all at once.

A key that expires has an id that begins with ST, and the file ``ID.expiring``. A gateway of 0.10.0, which would ignore
the expiry, does not find that.
"""

import base64
import errno
import hmac
import os
import secrets
import stat
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.client.client import AsyncClient, rooted
from shoalfs.process.new_file import new_file
from shoalfs.s3 import by_inode
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.private import KEYS, PrivateDirectory, is_roots_alone

LIFE_S_MAX: Final = 3_650 * 86_400
EXPIRED_KEPT_S: Final = 86_400  # for so long a client learns why it is refused
EXPIRING: Final = "ST"  # begins the id of a key that expires

_EXPIRING_SUFFIX: Final = ".expiring"
_KNOWN_MAX: Final = 10_000
_ID_DIGITS: Final = 20
_MASTER_BYTES: Final = 32


class AccessKey(msgspec.Struct, frozen=True):
    """The file of one access key. ``id`` is in the file, too, so that a file under another name is no other key."""

    id: str
    user: str  # a name or a number
    bucket: str  # empty: all
    read_only: bool
    created: str
    expires: datetime | None = None

    def has_expired(self, now_s: float) -> bool:
        return self.expires is not None and now_s >= self.expires.timestamp()


def _path_of(key_id: str) -> str:
    return f"{KEYS}/{key_id}{_EXPIRING_SUFFIX if key_id.startswith(EXPIRING) else ''}"


def master_key(path: str) -> bytes:
    """The master key in the file ``path``, which is made if it is missing. Raises UserError if it is none."""
    if not os.path.exists(path):
        with new_file(Path(path).parent, os.path.basename(path)) as new:
            new.file.write(secrets.token_bytes(_MASTER_BYTES))
            new.finish(Path(path), durable=True)
    with open(path, "rb") as file:
        found = os.fstat(file.fileno())
        master = file.read(_MASTER_BYTES + 1)
    if len(master) != _MASTER_BYTES:
        raise UserError(f"{path}: not a master key of {_MASTER_BYTES} bytes: copy the file from another gateway")
    if found.st_uid not in (0, os.geteuid(), os.stat(os.path.dirname(path) or ".").st_uid):
        raise UserError(f"{path}: the master key belongs to user {found.st_uid}, who can read it: name another file")
    if found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise UserError(f"{path}: others can read the master key: chmod 600 {path}")
    return master


@lru_cache(maxsize=1024)
def secret(master: bytes, key_id: str) -> str:
    """The secret of an access key."""
    return base64.urlsafe_b64encode(hmac.digest(master, key_id.encode(), "sha256")).decode().rstrip("=")


class AccessKeys:
    """The keys of one served directory."""

    def __init__(self, files: AsyncClient) -> None:
        """Use the keys of the served directory, which is the root of ``files``."""
        self._private = PrivateDirectory(files)
        self._known: dict[str, tuple[int, int, AccessKey]] = {}  # by id: inode, version, and what was read then

    async def prepare(self) -> None:
        """Make the directories of the gateways. Raises UserError if others than root could change them."""
        await self._private.prepare()

    async def create(self, user: str, bucket: str = "", *, read_only: bool = False, life_s: int = 0) -> AccessKey:
        """Make a key that acts as ``user``, for ``life_s`` or until it is revoked."""
        await self.prepare()
        key_id = (EXPIRING if life_s else "SH") + base64.b32encode(secrets.token_bytes(12)).decode()[: _ID_DIGITS - 2]
        now = datetime.now(UTC).replace(microsecond=0)
        expires = now + timedelta(seconds=life_s) if life_s else None
        key = AccessKey(key_id, user, bucket, read_only, now.isoformat(), expires)
        private = await self._private.open()
        await private.write(_path_of(key_id), msgspec.json.encode(key), mode=0o600, durable=True)
        return key

    async def list(self) -> list[AccessKey]:
        """All keys, the oldest first."""
        private = await self._private.find()
        if private is None:
            return []
        found = [await self._find(entry.name.removesuffix(_EXPIRING_SUFFIX)) for entry in await private.scandir(KEYS)]
        return sorted((key for key in found if key is not None), key=lambda key: (key.created, key.id))

    async def revoke(self, key_id: str) -> None:
        """End a key on all gateways. Raises UserError if there is none."""
        if await self._find(key_id) is None:
            raise UserError(f"{key_id}: no such access key: see `shoal s3 key list`")
        await (await self._private.open()).unlink(_path_of(key_id))

    async def remove_expired(self, now_s: float) -> set[str]:
        """Remove the keys that expired EXPIRED_KEPT_S ago or earlier. Returns the ids of all others."""
        kept = set()
        for key in await self.list():
            if key.has_expired(now_s - EXPIRED_KEPT_S):
                with suppress(FileNotFoundError):  # another gateway was faster
                    await (await self._private.open()).unlink(_path_of(key.id))
            else:
                kept.add(key.id)
        return kept

    async def find(self, key_id: str) -> AccessKey:
        """The key with this id. Raises S3Error if there is none, or not any more."""
        key = await self._find(key_id)
        if key is None:
            raise S3Error(Code.InvalidAccessKeyId, details={"AWSAccessKeyId": key_id})
        return key

    async def _find(self, key_id: str) -> AccessKey | None:
        private = await self._private.find()
        if private is None or not key_id.isascii() or not key_id.isalnum() or len(key_id) > _ID_DIGITS:
            return None
        path = _path_of(key_id)
        try:
            status = await private.stat(path, follow_symlinks=False)
            known = self._known.get(key_id)
            if known is not None and known[:2] == (status.ino, status.version):
                return known[2]
            if not status.is_file or not is_roots_alone(status):  # root alone decides who acts as whom
                return None
            key = msgspec.json.decode(await private.read(path), type=AccessKey)
        except FileNotFoundError, NotADirectoryError, msgspec.DecodeError:
            self._known.pop(key_id, None)
            return None
        if key.id != key_id:
            return None
        if len(self._known) >= _KNOWN_MAX:
            self._known.clear()
        self._known[key_id] = (status.ino, status.version, key)
        return key


_ANONYMOUS: Final = "trusted.s3.anonymous-read"  # of a bucket's directory; only root can set it


async def allows_anonymous(files: AsyncClient, bucket: str) -> bool:
    """Whether requests without a signature may read the world-readable files of this bucket."""
    try:
        return await files.as_user(0, 0).get_xattr(f"/{bucket}", _ANONYMOUS) == b"on"
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOENT, errno.ENOTDIR):
            return False
        raise


async def allow_anonymous(files: AsyncClient, bucket: str, *, allow: bool) -> None:
    """Open a bucket to anonymous readers, or close it.

    Raises OSError if there is no such bucket, and UserError if a user's symlink leads to the one to be opened.
    """
    root = files.as_user(0, 0)
    if allow:
        await rooted(root, await _resolve(root, bucket)).set_xattr("/", _ANONYMOUS, b"on")
    elif await allows_anonymous(files, bucket):
        await root.remove_xattr(f"/{bucket}", _ANONYMOUS)
    else:
        await root.stat(f"/{bucket}")


async def _resolve(root: AsyncClient, bucket: str) -> int:
    """The inode of a bucket's directory. Symlinks on the way must belong to root or to the directory's owner: another
    user could point one at a bucket that must stay closed."""
    directory, owners = await by_inode.resolve_directory(root, bucket)
    if others := owners - {0, directory.uid}:
        raise UserError(f"{bucket}: a symlink of user {min(others)} leads to another user's directory: remove the link")
    return directory.ino
