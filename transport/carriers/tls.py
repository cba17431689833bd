"""TLS 1.3 with certificates on both sides, over any link.

A peer is accepted if the cluster's authority has signed its certificate. The dialler also checks that the listener's
certificate has the name or IP address that it dialled. A session (tls_session.py) does no I/O, so the link below moves
the bytes of the handshake and the hello. Native code then goes on with the session (bare_link.py).
"""

import logging
import os
import re
import ssl
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, Protocol

from shoalfs.base import pem_mistakes
from shoalfs.base.buffers import Buffer
from shoalfs.base.certificate import ends_at
from shoalfs.base.errors import NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.base.limits import KIB, MIB
from shoalfs.base.user_files import read_up_to, refuse_wide
from shoalfs.transport.carriers.tls_session import WRONG_NAME, Context, PeerCertificate, Settings
from shoalfs.transport.wire.link import Link, LinkInfo

log: Final = logging.getLogger("shoal.transport.tls")
PEM_BYTES_MAX: Final = 4 * MIB
_RECEIVED_BYTES: Final = 16 * KIB  # at a time


class WrongName(NotAllowed):
    """The server's certificate is for another address."""


@dataclass(frozen=True, slots=True)
class TlsPaths:
    """PEM files: the cluster's authority, this process's certificate (with its chain), and its key."""

    ca: str
    cert: str
    key: str


class Contexts(Protocol):
    """The TLS settings for the next connection."""

    @property
    def dialler(self) -> Context: ...

    @property
    def acceptor(self) -> Context: ...


class TlsContexts:
    """The TLS settings for new connections. ``allows_anonymous``: diallers are not asked for a certificate.
    ``checks_name``: a server's certificate must have the name that was dialled.

    Changed files are read again. While they do not fit together, as during a replacement, the old settings stay. Raises
    UserError if a file is missing or wrong at the start.
    """

    def __init__(self, paths: TlsPaths, *, allows_anonymous: bool = False, checks_name: bool = True) -> None:
        self._paths = paths
        self._allows_anonymous = allows_anonymous
        self._checks_name = checks_name
        self._stamps = _stamps(paths)
        if everybody_reads(paths.key):
            log.warning("every user of this machine can read the TLS key %s: chmod 600 %s", paths.key, paths.key)
        self._dialler, self._acceptor = self._load()

    @property
    def dialler(self) -> Context:
        self._renew()
        return self._dialler

    @property
    def acceptor(self) -> Context:
        self._renew()
        return self._acceptor

    def _load(self) -> tuple[Context, Context]:
        return (
            _from_files(self._paths, Settings(is_server=False, checks_name=self._checks_name)),
            _from_files(self._paths, Settings(is_server=True, verifies_peer=not self._allows_anonymous)),
        )

    def _renew(self) -> None:
        stamps = _stamps(self._paths)
        if stamps == self._stamps:
            return
        self._stamps = stamps
        try:
            self._dialler, self._acceptor = self._load()
        except UserError as error:
            log.warning("the TLS files have changed but cannot be used, the previous ones stay in use: %s", error)
        else:
            log.info("the TLS files have changed: new connections use %s", self._paths.cert)


class WithoutCertificate:
    """The TLS settings of a dialler that shows no certificate. ``authority``: the CA certificate, in PEM, that must
    have signed the server's. None: any server will do, so nothing secret may be sent, and nothing that it answers is
    proved. Raises UserError."""

    def __init__(self, authority: bytes | None) -> None:
        try:
            self.dialler = Context(Settings(is_server=False, verifies_peer=authority is not None, authority=authority))
        except ValueError as error:
            raise UserError(
                f"the cluster's CA certificate is damaged: {error}: copy it from another machine"
            ) from error

    @property
    def acceptor(self) -> Context:
        raise AssertionError("a server has a certificate")


def _stamps(paths: TlsPaths) -> list[tuple[int, int, int] | None]:
    """Inode, time and size, which change when a file is replaced. None: no file."""
    stamps: list[tuple[int, int, int] | None] = []
    for path in (paths.ca, paths.cert, paths.key):
        try:
            found = os.stat(path)
        except OSError:
            stamps.append(None)
        else:
            stamps.append((found.st_ino, found.st_mtime_ns, found.st_size))
    return stamps


def own_certificate_ends(paths: TlsPaths) -> datetime:
    """When this process's own certificate expires. Raises UserError if a file is missing or wrong, or if peers would
    refuse the certificate: it has expired, or another authority has signed it."""
    ours = _from_files(paths, Settings(is_server=False, verifies_peer=False)).session("localhost")
    theirs = _from_files(paths, Settings(is_server=True)).session(None)  # only the acceptor's check counts here
    ends = certificates_end(paths.cert)[0]
    output = b""
    for side in (ours, theirs, ours, theirs):
        step = side.handshake(output)
        output = step.output
        if step.failure is None:
            continue
        if ends <= datetime.now(UTC):
            raise UserError(f"the certificate {paths.cert} expired on {ends:%Y-%m-%d}: renew it")
        raise UserError(
            f"the certificate {paths.cert} is refused by others: {step.failure}: have it signed by the "
            f"authority of {paths.ca}"
        )
    return ends


def read_pem(path: str) -> str:
    """Raises OSError, and ValueError for the mistakes that OpenSSL does not name, or answers with a prompt."""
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


def certificates_end(path: str) -> list[datetime]:
    """When each certificate in a PEM file expires. Raises UserError if it has none that can be read."""
    try:
        found = re.findall(f"{ssl.PEM_HEADER}[^-]*{ssl.PEM_FOOTER}", read_pem(path))
        if not found:
            raise ValueError("it has none in PEM")
        return [ends_at(ssl.PEM_cert_to_DER_cert(pem)) for pem in found]
    except (OSError, ValueError, IndexError, StopIteration) as error:  # the last two: one that is cut short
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


def _from_files(paths: TlsPaths, settings: Settings) -> Context:
    """Raises UserError."""
    for what, path in (("authority", paths.ca), ("certificate", paths.cert), ("key", paths.key)):
        try:
            read_pem(path)
        except OSError as error:
            raise UserError(f"cannot read the TLS {what} {path}: {error.strerror}") from error
        except ValueError as error:
            raise UserError(f"cannot read the TLS {what} {path}: {error}") from error
    try:
        return Context(replace(settings, files=(paths.ca, paths.cert, paths.key)))
    except ValueError as error:
        raise UserError(why_refused([paths.ca, paths.cert], paths.key, str(error))) from error


class TlsLink:
    """TLS over another link. A dialler expects ``server_name`` in the peer's certificate; None: the accepting side."""

    def __init__(self, below: Link, context: Context, server_name: str | None) -> None:
        self._below = below
        self._session = context.session(server_name)
        self._is_server = server_name is None
        self._peer: PeerCertificate | None = None
        # In place of the first bytes a dialler may get the alert that refuses its certificate.
        self._has_received = False
        self._has_ended = False
        self._unused = memoryview(b"")  # received, and not decrypted yet
        self._cipher = memoryview(bytearray(_RECEIVED_BYTES))

    @property
    def name(self) -> str:
        return f"{self._below.name} tls"

    @property
    def info(self) -> LinkInfo:
        return LinkInfo("tls")

    async def handshake(self) -> None:
        await self._below.handshake()
        while True:
            step = self._session.handshake(self._unused)
            self._unused = self._unused[step.used_bytes :]
            if step.output and not self._below.send_now([step.output]):
                await self._below.drain()
            if step.failure is not None:
                raise self._refused(step.failure, step.verify_code)
            if step.is_done:
                break
            assert not self._unused
            self._unused = self._cipher[: await self._below.receive_into(self._cipher)]
            if not self._unused:
                raise PeerUnreachable(f"{self.name}: closed during the handshake")
        try:
            self._peer = self._session.peer()
        except ValueError as error:
            raise NotAllowed(f"{self.name}: its certificate cannot be read: {error}: issue a new one") from error

    async def receive_into(self, view: memoryview) -> int:
        while not self._has_ended:
            try:
                used, count, self._has_ended = self._session.decrypt(self._unused, view)
            except ConnectionError as error:
                if not self._has_received:
                    raise self._refused(str(error)) from error
                raise PeerUnreachable(f"{self.name}: {error}") from error
            self._unused = self._unused[used:]
            if count or self._has_ended:
                self._has_received = True
                return count
            self._unused = self._cipher[: await self._below.receive_into(self._cipher)]
            self._has_ended = not self._unused
        return 0

    def parts(self) -> tuple[Link, object, bytes]:
        """The link below, the native session, and what is received and not decrypted yet."""
        return self._below, self._session.native, bytes(self._unused)

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        return self._below.send_now([self._encrypted(memoryview(one).cast("B")) for one in buffers if len(one)])

    async def drain(self) -> None:
        await self._below.drain()

    def allow_pauses(self, allowed: bool) -> None:
        self._below.allow_pauses(allowed)

    def close(self) -> None:
        self._below.close()
        self._cipher = self._unused = memoryview(b"")  # a connection that native code serves keeps its closed link

    def _encrypted(self, plain: memoryview) -> bytes:
        try:
            return self._session.encrypt(plain)
        except ConnectionError as error:  # after the peer has closed
            raise PeerUnreachable(f"{self.name}: {error}") from error

    def _refused(self, detail: str, verify_code: int = 0) -> ShoalError:
        if verify_code in WRONG_NAME:
            return WrongName(f"{self.name}: {detail}: use a name or address that its certificate has")
        return NotAllowed(f"{self.name}: {detail}: both sides need certificates that the other's tls.ca has signed")
