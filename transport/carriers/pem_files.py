"""Reads certificates and keys in PEM, and says what is wrong with such a file."""

import os
import re
import ssl
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.limits import MIB
from shoalfs.base.user_files import read_up_to
from shoalfs.transport.carriers.tls_session import terms_of

PEM_BYTES_MAX: Final = 4 * MIB


def read_pem(path: str) -> bytes:
    """Return the bytes of a PEM file. Raises OSError, and ValueError if it is too large."""
    with open(path, "rb") as file:
        return read_up_to(file, PEM_BYTES_MAX)


@contextmanager
def unindented(path: str) -> Iterator[str]:
    """Yield a path by which OpenSSL sees all certificates of a file: it takes one that a paste has indented for a
    comment. Raises as :func:`read_pem`.

    `cryptography` would read those, too, but also an authority that was retired by a "#" before its first line.
    """
    text = read_pem(path)
    if not re.search(rb"(?m)^[ \t]+-----", text):
        yield path
        return
    with tempfile.TemporaryFile() as copy:
        copy.write(re.sub(rb"(?m)^[ \t]+", b"", text))
        copy.flush()
        yield f"/proc/self/fd/{copy.fileno()}"


def why_refused(certificates: list[str], key: str, reason: str) -> str:
    """The message for files that OpenSSL has refused. Its own ``reason`` names no file, and seldom a cause."""
    from shoalfs.transport.carriers import signing  # a mount does not otherwise load its library

    for path, check in (*((one, signing.check_certificates) for one in certificates), (key, signing.check_key)):
        try:
            check(read_pem(path))
        except (OSError, ValueError) as error:
            return f"wrong TLS files: {path}: {error}: it must be in PEM, and a key must have no passphrase"
    if "mismatch" in reason.lower():
        return f"wrong TLS files: {key} is not the key of the first certificate in {certificates[-1]}: use its own"
    remedy = "check them with `openssl x509` and `openssl pkey`"
    return f"wrong TLS files {', '.join(certificates)}, {key}: {reason}: {remedy}"


def certificates_end(path: str) -> list[datetime]:
    """Return when each certificate in a PEM file expires. Raises UserError if it has none that can be read."""
    try:
        found = re.findall(f"{ssl.PEM_HEADER}[^-]*{ssl.PEM_FOOTER}", read_pem(path).decode(errors="replace"))
        if not found:
            raise ValueError("it has none in PEM")
        return [terms_of(ssl.PEM_cert_to_DER_cert(pem)).ends for pem in found]
    except (OSError, ValueError) as error:
        raise UserError(f"cannot read the certificates in {path}: {error}") from error


def everybody_reads(path: str) -> bool:
    """Whether all users of this machine can read the file, by its mode and those of its directories."""
    whole = os.path.realpath(path)
    try:
        if not os.stat(whole).st_mode & stat.S_IROTH:
            return False
        while (whole := os.path.dirname(whole)) != "/":
            if not os.stat(whole).st_mode & stat.S_IXOTH:
                return False
    except OSError:  # unreadable: the code that loads the file reports it
        return False
    return True
