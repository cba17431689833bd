"""A TLS session that does no I/O, by the native extension (tls_context.c, tls_records.c)."""

import os
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from itertools import groupby
from typing import Any, Final, NamedTuple

from shoalfs.base.buffers import Buffer
from shoalfs.transport.native.payloads import Attributes, extension

# 2^20 records. TLS 1.3 allows 2^24.5 for one key of AES-GCM, and OpenSSL does not count them.
KEY_BYTES_MAX: Final = 16 << 30
CIPHER_BITS_DEFAULT: Final = 128
WRONG_NAME: Final = {62: "Hostname mismatch", 64: "IP address mismatch"}  # by OpenSSL's X509_V_ERR_*


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    is_server: bool
    verifies_peer: bool = True
    checks_name: bool = True  # of the server, by a dialler that verifies it
    files: tuple[str, str, str] | None = None  # the authority, the own certificate with its chain, and the key
    cipher_bits: int = CIPHER_BITS_DEFAULT  # the shortest key that is accepted
    authority: bytes | None = None  # in PEM, for a dialler without files


class Step(NamedTuple):
    """What a handshake has made of the peer's bytes. After a ``failure``, ``output`` is the alert for the peer.
    ``verify_code`` is OpenSSL's reason for refusing the peer's certificate, or 0."""

    used_bytes: int
    output: bytes
    is_done: bool
    failure: str | None = None
    verify_code: int = 0


class PeerCertificate(NamedTuple):
    der: bytes
    names: dict[str, Any]  # "subject" and "subjectAltName", as in ssl.SSLSocket.getpeercert


class Terms(NamedTuple):
    ends: datetime
    may_serve: bool  # the certificate lists no purposes (extendedKeyUsage), or that of a server among them


def terms_of(der: bytes) -> Terms:
    """Return until when and for what a certificate is valid. Raises ValueError if it is malformed."""
    ends, may_serve = extension().certificate_terms(der)
    return Terms(datetime(*ends, tzinfo=UTC), may_serve)


class Context:
    """Settings whose files have been read. Making one raises ValueError if a certificate or key is wrong."""

    def __init__(self, settings: Settings) -> None:
        self._checks_name = settings.checks_name
        ca, cert, key = map(os.fsencode, settings.files) if settings.files else (None, None, None)
        self._context = extension().context(
            settings.is_server,
            settings.verifies_peer,
            _security_level(),
            settings.cipher_bits,
            settings.authority,
            ca,
            cert,
            key,
        )

    def session(self, server_name: str | None) -> Session:
        """A dialler gives the name or IP address that it has dialled, an acceptor None."""
        name = None if server_name is None else server_name.encode("idna").decode()
        return Session(extension().session(self._context, name, self._checks_name, KEY_BYTES_MAX), name)


@cache
def _security_level() -> int:
    """Which keys and signatures are too weak. Some builds of Python demand more than the system's OpenSSL does."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).security_level


class Session:
    """One TLS session. ``native`` is the capsule for jobs and streams (transport/native/tls_session.h)."""

    def __init__(self, native: object, server_name: str | None) -> None:
        self._extension = extension()
        self._server_name = server_name
        self.native = native

    def handshake(self, cipher: Buffer) -> Step:
        step = Step(*self._extension.handshake(self.native, cipher))
        if mismatch := WRONG_NAME.get(step.verify_code):
            return step._replace(failure=f"{mismatch}, certificate is not valid for '{self._server_name}'")
        return step

    def peer(self) -> PeerCertificate | None:
        """Return the peer's certificate after the handshake; None if none was verified.

        Raises ValueError if a name is malformed.
        """
        if (found := self._extension.peer(self.native)) is None:
            return None
        der, subject, others = found
        names = tuple((kind, value if isinstance(value, str) else _grouped(value)) for kind, value in others)
        return PeerCertificate(der, {"subject": _grouped(subject), "subjectAltName": names})

    def encrypt(self, plain: memoryview) -> bytes:
        """Return the TLS records for these bytes. Raises ConnectionError."""
        return self._extension.encrypt(self.native, plain)

    def decrypt(self, cipher: Buffer, plain: memoryview) -> tuple[int, int, bool]:
        """Decrypt until ``plain`` is full or ``cipher`` is used up. Returns the bytes used, the bytes filled, and
        whether the peer has ended the session. Raises ConnectionError."""
        return self._extension.decrypt(self.native, cipher, plain)


def _grouped(attributes: Attributes) -> tuple[tuple[tuple[str, str], ...], ...]:
    return tuple(tuple(one[1:] for one in part) for _, part in groupby(attributes, lambda one: one[0]))
