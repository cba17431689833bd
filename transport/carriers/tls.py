"""TLS 1.3 with certificates on both sides, over any link.

A peer is accepted if the cluster's authority has signed its certificate. The dialler also checks that the listener's
certificate has the name or IP address that it dialled. ssl.SSLObject does no I/O, so the link below moves the bytes,
and they are decrypted into the caller's buffer. Once the peer has accepted the session, a native extension encrypts and
decrypts in its place, if there is one (tls_records.c), and its threads move large payloads (payloads.py).
"""

import logging
import os
import re
import ssl
import stat
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Protocol, cast

from shoalfs.base.buffers import Buffer
from shoalfs.base.certificate import ends_at
from shoalfs.base.errors import NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.base.limits import KIB
from shoalfs.transport.carriers.payloads import JOB_BYTES_MIN, Kind, extension, is_job
from shoalfs.transport.carriers.socket_link import SocketLink
from shoalfs.transport.wire.link import Link, LinkInfo, unsent_part

log: Final = logging.getLogger("shoal.transport.tls")
_PORTION_BYTES: Final = 256 * KIB  # plain text that is encrypted and sent at a time; the same is received at a time
_RECEIVED_BYTES_MIN: Final = 32 * KIB
_WRONG_NAME: Final = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH

assert _PORTION_BYTES < JOB_BYTES_MIN  # a job of the link below would wait for a whole portion


@dataclass(frozen=True, slots=True)
class TlsPaths:
    """PEM files: the cluster's authority, this process's certificate (with its chain), and its key."""

    ca: str
    cert: str
    key: str


class Contexts(Protocol):
    """The TLS settings for the next connection."""

    @property
    def dialler(self) -> ssl.SSLContext: ...

    @property
    def acceptor(self) -> ssl.SSLContext: ...


class TlsContexts:
    """The TLS settings for new connections. ``allows_anonymous``: diallers are not asked for a certificate.

    Changed files are read again. While they do not fit together, as during a replacement, the old settings stay. Raises
    UserError if a file is missing or wrong at the start.
    """

    def __init__(self, paths: TlsPaths, *, allows_anonymous: bool = False) -> None:
        self._paths = paths
        self._allows_anonymous = allows_anonymous
        self._stamps = _stamps(paths)
        if everybody_reads(paths.key):
            log.warning("every user of this machine can read the TLS key %s: chmod 600 %s", paths.key, paths.key)
        self._dialler, self._acceptor = _both(paths, allows_anonymous)

    @property
    def dialler(self) -> ssl.SSLContext:
        self._renew()
        return self._dialler

    @property
    def acceptor(self) -> ssl.SSLContext:
        self._renew()
        return self._acceptor

    def _renew(self) -> None:
        stamps = _stamps(self._paths)
        if stamps == self._stamps:
            return
        self._stamps = stamps
        try:
            self._dialler, self._acceptor = _both(self._paths, self._allows_anonymous)
        except UserError as error:
            log.warning("the TLS files have changed but cannot be used, the previous ones stay in use: %s", error)
        else:
            log.info("the TLS files have changed: new connections use %s", self._paths.cert)


class WithoutCertificate:
    """The TLS settings of a dialler that shows no certificate. ``authority``: the CA certificate, in PEM, that must
    have signed the server's. None: any server will do, so nothing secret may be sent, and nothing that it answers is
    proved."""

    def __init__(self, authority: bytes | None) -> None:
        self.dialler = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.dialler.minimum_version = ssl.TLSVersion.TLSv1_3
        if authority is None:
            self.dialler.check_hostname, self.dialler.verify_mode = False, ssl.CERT_NONE
        else:
            self.dialler.load_verify_locations(cadata=authority.decode())

    @property
    def acceptor(self) -> ssl.SSLContext:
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


def _both(paths: TlsPaths, allows_anonymous: bool = False) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """The settings for dialling and for accepting. Raises UserError."""
    dialler, acceptor = _context(ssl.PROTOCOL_TLS_CLIENT, paths), _context(ssl.PROTOCOL_TLS_SERVER, paths)
    acceptor.num_tickets = 0  # sessions are not resumed: connections live long
    if allows_anonymous:
        acceptor.verify_mode = ssl.CERT_NONE
    return dialler, acceptor


def own_certificate_ends(paths: TlsPaths) -> datetime:
    """When this process's own certificate expires. Raises UserError if a file is missing or wrong, or if peers would
    refuse the certificate: it has expired, or another authority has signed it."""
    dialler, acceptor = _both(paths)
    dialler.check_hostname, dialler.verify_mode = False, ssl.CERT_NONE  # only the acceptor's check counts here
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ours = dialler.wrap_bio(back, there)
    theirs = acceptor.wrap_bio(there, back, server_side=True)
    ends = certificates_end(paths.cert)[0]
    for side in (ours, theirs, ours, theirs):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLCertVerificationError as error:
            if ends <= datetime.now(UTC):
                raise UserError(f"the certificate {paths.cert} expired on {ends:%Y-%m-%d}: renew it") from error
            raise UserError(
                f"the certificate {paths.cert} is refused by others: {error.verify_message}: have it signed by the "
                f"authority of {paths.ca}"
            ) from error
    return ends


def certificates_end(path: str) -> list[datetime]:
    """When each certificate in a PEM file expires. Raises UserError if it has none that can be read."""
    try:
        with open(path, errors="replace") as file:
            found = re.findall(f"{ssl.PEM_HEADER}.*?{ssl.PEM_FOOTER}", file.read(), re.DOTALL)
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


def _context(protocol: int, paths: TlsPaths) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    for what, path in (("authority", paths.ca), ("certificate", paths.cert), ("key", paths.key)):
        try:
            with open(path, "rb"):
                pass
        except OSError as error:
            raise UserError(f"cannot read the TLS {what} {path}: {error.strerror}") from error
    try:
        context.load_verify_locations(cafile=paths.ca)
        context.load_cert_chain(paths.cert, paths.key)
    except ssl.SSLError as error:
        raise UserError(f"wrong TLS files {paths.ca}, {paths.cert}, {paths.key}: {error.reason}") from error
    return context


class TlsLink:
    """TLS over another link. A dialler expects ``server_name`` in the peer's certificate; None: the accepting side."""

    def __init__(self, below: Link, context: ssl.SSLContext, server_name: str | None) -> None:
        self._below = below
        self._records = extension()
        self._session: object | None = None  # once the extension has it
        self._unused = memoryview(b"")  # received for the extension, and not decrypted yet
        self._has_ended = False
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=server_name is None, server_hostname=server_name)
        self._cipher = memoryview(bytearray(_PORTION_BYTES))
        self._plain: list[Buffer] = []  # taken by send_now, not encrypted yet

    @property
    def name(self) -> str:
        return f"{self._below.name} tls"

    @property
    def info(self) -> LinkInfo:
        return LinkInfo("tls")

    async def handshake(self) -> None:
        await self._below.handshake()
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                if not await self._fill():
                    raise PeerUnreachable(f"{self.name}: closed during the handshake") from None
            except ssl.SSLError as error:
                await self._flush()  # the alert with the reason, for the peer
                raise self._refused(error) from error
            else:
                return await self._flush()

    async def receive_into(self, view: memoryview) -> int:
        if self._records is None or self._session is None:
            while (count := self._decrypt(view)) is None:
                await self._fill()
            self._hand_to_extension()
            return count
        while not self._has_ended:
            try:
                used, count, self._has_ended = self._records.decrypt(self._session, self._unused, view)
            except ConnectionError as error:
                raise PeerUnreachable(f"{self.name}: {error}") from error
            self._unused = self._unused[used:]
            if count or self._has_ended:
                return count
            if (below := self._below_for_job(len(view))) is not None:
                count, rest, _ = await below.move(Kind.RECEIVE, [view], self._session)
                self._unused = memoryview(rest)
                if count:
                    return count
            room = self._cipher[: max(len(view), _RECEIVED_BYTES_MIN)]  # what follows may be for a job
            self._unused = room[: await self._below.receive_into(room)]
            self._has_ended = not self._unused
        return 0

    def _below_for_job(self, size_bytes: int) -> SocketLink | None:
        """The link below, if a job should move so many bytes."""
        is_worth = is_job(size_bytes) and self._session is not None
        return self._below if is_worth and isinstance(self._below, SocketLink) else None

    def _hand_to_extension(self) -> None:
        """Not before the first bytes: in their place a dialler may get the alert that refuses its certificate."""
        if self._records is None or self._in.eof or self._out.pending:
            return
        self._session = self._records.take(self._tls.get_channel_binding("tls-unique") or b"", self._tls.server_side)
        if self._session is None:
            self._records = None
        else:
            self._unused = memoryview(self._in.read())

    def send_now(self, buffers: Sequence[Buffer]) -> bool:
        assert not self._plain
        self._plain = list(buffers)
        return self._below_for_job(sum(map(len, buffers))) is None and self._encrypt()

    async def drain(self) -> None:
        await self._below.drain()
        while self._plain:
            if not await self._send_in_job():
                self._encrypt()
            await self._below.drain()

    async def _send_in_job(self) -> bool:
        """False: nothing was sent."""
        if (below := self._below_for_job(sum(map(len, self._plain)))) is None:
            return False
        count, rest, _ = await below.move(Kind.SEND, self._plain, self._session)
        self._plain = unsent_part(self._plain, count)
        if rest:
            below.send_now([rest])
        return count > 0

    def close(self) -> None:
        self._below.close()
        self._cipher = self._unused = memoryview(b"")  # a connection that native code serves keeps its closed link

    def _encrypt(self) -> bool:
        """Encrypt and pass on portions while the link below takes them. True: all was taken."""
        while self._plain:
            portion, room_bytes = [], _PORTION_BYTES
            while self._plain and room_bytes:
                first = memoryview(self._plain[0]).cast("B")[:room_bytes]
                portion.append(self._encrypted(first))
                room_bytes -= len(first)
                self._plain = unsent_part(self._plain, len(first))
            if not self._below.send_now(portion):
                return False
        return True

    def _encrypted(self, plain: memoryview) -> bytes:
        try:
            if self._records is not None and self._session is not None:
                return self._records.encrypt(self._session, plain)
            while plain:
                plain = plain[self._tls.write(plain) :]
        except (ssl.SSLError, ConnectionError) as error:  # after the peer has closed
            raise PeerUnreachable(f"{self.name}: {getattr(error, 'reason', '') or error}") from error
        return self._out.read()

    def _decrypt(self, view: memoryview) -> int | None:
        """Decrypt what has come. Returns its length, None if there is nothing, 0 at the end of the stream."""
        count = 0
        try:
            while count < len(view):
                got = cast("int", self._tls.read(len(view) - count, view[count:]))
                if got == 0:
                    break
                count += got
        except ssl.SSLWantReadError:
            return count or None
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            return count
        except ssl.SSLError as error:
            raise self._refused(error) from error
        return count

    async def _fill(self) -> int:
        count = await self._below.receive_into(self._cipher)
        if count:
            self._in.write(self._cipher[:count])
        else:
            self._in.write_eof()
        return count

    async def _flush(self) -> None:
        if self._out.pending and not self._below.send_now([self._out.read()]):
            await self._below.drain()

    def _refused(self, error: ssl.SSLError) -> ShoalError:
        detail = getattr(error, "verify_message", "") or error.reason or str(error)
        if getattr(error, "verify_code", None) in _WRONG_NAME:
            return NotAllowed(f"{self.name}: {detail.rstrip('.')}: use a name or address that its certificate has")
        return NotAllowed(f"{self.name}: {detail}: both sides need certificates that the other's tls.ca has signed")
