"""Reads certificates and keys in PEM, and says what is wrong with such a file."""

import logging
import os
import re
import ssl
import stat
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Final

from shoalfs.base import pem_mistakes
from shoalfs.base.errors import UserError
from shoalfs.base.limits import MIB
from shoalfs.base.user_files import read_up_to, refuse_wide
from shoalfs.transport.carriers.tls_session import terms_of

log: Final = logging.getLogger("shoal.transport.tls")

PEM_BYTES_MAX: Final = 4 * MIB


def read_pem(path: str) -> str:
    """Return the text of a PEM file.

    Raises OSError, and ValueError for the mistakes that OpenSSL does not name, or answers with a prompt.
    """
    with open(path, "rb") as file:
        data = read_up_to(file, PEM_BYTES_MAX)
    if data.startswith(b"\x30") and data[1:2] >= b"\x77" and b"-----BEGIN" not in data:  # a long ASN.1 sequence
        raise ValueError("this is DER or PKCS #12: convert it to PEM with openssl")
    refuse_wide(data)
    if b"-----\r" in data and b"\n" not in data:
        raise ValueError("its lines end with CR alone: save it with the line ends of Unix")
    if b"BEGIN ENCRYPTED PRIVATE KEY" in data or b"Proc-Type: 4,ENCRYPTED" in data:
        raise ValueError("the key has a passphrase: remove it with `openssl pkey`")
    return data.decode(errors="replace")


def why_refused(certificates: list[str], key: str, reason: str) -> str:
    """The message for files that OpenSSL has refused. Its own ``reason`` names no file, and seldom a cause."""
    for path, wanted in (*((one, pem_mistakes.CERTIFICATE) for one in certificates), (key, pem_mistakes.KEY)):
        with suppress(OSError, ValueError):  # it has changed meanwhile
            if mistake := pem_mistakes.mistake_in(read_pem(path), wanted):
                return f"wrong TLS files: {path}: {mistake}"
    if "mismatch" in reason.lower():
        return f"wrong TLS files: {key} is not the key of the first certificate in {certificates[-1]}: use its own"
    remedy = "check them with `openssl x509` and `openssl pkey`"
    return f"wrong TLS files {', '.join(certificates)}, {key}: {reason}: {remedy}"


def warn_of_left_out(*paths: str) -> None:
    """Warn of a badly pasted certificate in files that OpenSSL has taken: it passes over one without a word."""
    for path in paths:
        with suppress(OSError, ValueError):  # it has changed meanwhile, and will be loaded again
            if found := pem_mistakes.left_out_of(read_pem(path)):
                _warn_once(path, found)


@lru_cache(maxsize=16)
def _warn_once(path: str, mistake: str) -> None:
    log.warning("a part of the TLS file %s is not used: %s", path, mistake)


def certificates_end(path: str) -> list[datetime]:
    """Return when each certificate in a PEM file expires. Raises UserError if it has none that can be read."""
    try:
        found = re.findall(f"{ssl.PEM_HEADER}[^-]*{ssl.PEM_FOOTER}", read_pem(path))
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
