"""Keys of objects as paths. Pure.

A key is the path of a file below the bucket's directory; one that ends in "/" is a directory. Some keys that S3 allows
are no paths. There are no such objects: reading one finds nothing, and writing one is refused.
"""

import re
from typing import Final

from shoalfs.base.limits import NAME_BYTES_MAX
from shoalfs.s3.errors import Code, S3Error

KEY_BYTES_MAX: Final = 1024
SPARE: Final = b".shoal-s3-"  # with "new-" and digits: a file that is about to replace an object

_SPARE_NAME: Final = re.compile(re.escape(SPARE) + rb"new-[0-9a-f]{16}")


def bucket_path(bucket: str) -> bytes:
    return b"/" + bucket.encode()


def is_path(key: str) -> bool:
    """Whether there can be an object with this key."""
    return _fault(key) is None


def can_begin(prefix: str) -> bool:
    """Whether there can be a key that begins with ``prefix``."""
    above, slash, _ = prefix.rpartition("/")
    return not slash or is_path(f"{above}/x")


def path_of(bucket: str, key: str) -> bytes:
    """The path of the object, without a "/" at its end. Raises S3Error(NoSuchKey) if there cannot be one."""
    if not is_path(key):
        raise S3Error(Code.NoSuchKey, details={"Key": key})
    return _path(bucket, key)


def new_path(bucket: str, key: str) -> bytes:
    """The path for an object that is to be made. Raises S3Error, with the reason, if its key can be no path."""
    if len(key.encode()) > KEY_BYTES_MAX:  # files with longer paths, made through a mount, can be read
        raise S3Error(Code.KeyTooLongError, f"A key has at most {KEY_BYTES_MAX} bytes.")
    fault = _fault(key)
    if fault is not None:
        raise fault
    return _path(bucket, key)


def is_directory(key: str) -> bool:
    return key.endswith("/")


def is_spare(name: bytes) -> bool:
    """Whether this is the temporary name of a replacement, which listings leave out."""
    return name.startswith(SPARE) and _SPARE_NAME.fullmatch(name) is not None


def is_text(name: bytes) -> bool:
    """Whether a name can be part of a key. Files with other names, made through a mount, are no objects."""
    try:
        name.decode()
    except UnicodeDecodeError:
        return False
    return True


def _path(bucket: str, key: str) -> bytes:
    return bucket_path(bucket) + b"/" + key.removesuffix("/").encode()


def _fault(key: str) -> S3Error | None:
    for part in key.removesuffix("/").split("/"):
        if not part:
            return S3Error(
                Code.InvalidArgument, 'A key may not begin with "/" or have "//" in it: keys are stored as paths.'
            )
        if part in (".", ".."):
            return S3Error(
                Code.InvalidArgument, f'A key may not have "{part}" between slashes: keys are stored as paths.'
            )
        if len(part.encode()) > NAME_BYTES_MAX:
            return S3Error(Code.KeyTooLongError, f"A key has at most {NAME_BYTES_MAX} bytes between two slashes.")
    return None


def conflict(what: str) -> S3Error:
    """A name cannot be both a file and a directory."""
    return S3Error(Code.InvalidArgument, f"{what}: a name cannot be both an object and a directory.")
