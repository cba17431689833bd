"""The TLS settings for new connections (tls_link.py), made from files that may be replaced while a process runs."""

import logging
import os
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, Protocol

from shoalfs.base.errors import UserError
from shoalfs.transport.carriers.pem_files import certificates_end, everybody_reads, unindented, why_refused
from shoalfs.transport.carriers.tls_session import CIPHER_BITS_DEFAULT, Context, Settings

log: Final = logging.getLogger("shoal.transport.tls")


@dataclass(frozen=True, slots=True)
class TlsPaths:
    """PEM files: the cluster's authority, this process's certificate (with its chain), and its key.
    ``cipher_bits``: the shortest key of a cipher that connections with these files may use."""

    ca: str
    cert: str
    key: str
    cipher_bits: int = CIPHER_BITS_DEFAULT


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
    """Return when this process's own certificate expires.

    Raises UserError if a file is missing or wrong, or if peers would refuse the certificate: it has expired, or another
    authority has signed it.
    """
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


def _from_files(paths: TlsPaths, settings: Settings) -> Context:
    """Make a TLS context from these files. Raises UserError."""

    def readable(what: str, path: str) -> str:
        try:
            return copies.enter_context(unindented(path))
        except OSError as error:
            remedy = ": ask an operator" if isinstance(error, PermissionError) else ""
            raise UserError(f"cannot read the TLS {what} {path}: {error.strerror}{remedy}") from error
        except ValueError as error:
            raise UserError(f"cannot read the TLS {what} {path}: {error}") from error

    with ExitStack() as copies:
        files = readable("authority", paths.ca), readable("certificate", paths.cert), readable("key", paths.key)
        try:
            return Context(replace(settings, files=files, cipher_bits=paths.cipher_bits))
        except ValueError as error:
            raise UserError(why_refused([paths.ca, paths.cert], paths.key, str(error))) from error
