"""The gateway's certificate. A renewed one is used for new connections, without a restart."""

import logging
import os
import ssl
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.transport.carriers.pem_files import everybody_reads, unindented, why_refused

log: Final = logging.getLogger("shoal.s3.tls")


class ServerCertificate:
    """TLS settings from PEM files: a certificate with its chain, and its key. Raises UserError if they are wrong."""

    def __init__(self, cert: str, key: str) -> None:
        self._cert, self._key = cert, key
        self._stamps = self._look()
        self._context = self._load()
        if everybody_reads(key):
            log.warning("every user of this machine can read the TLS key %s: chmod 600 %s", key, key)

    @property
    def context(self) -> ssl.SSLContext:
        """The TLS context for the next connection. Changed files that cannot be used leave the previous ones in use."""
        stamps = self._look()
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._context = self._load()
            except UserError as error:
                log.warning("the TLS files have changed but cannot be used, the previous ones stay in use: %s", error)
            else:
                log.info("the TLS files have changed: new connections use %s", self._cert)
        return self._context

    def _look(self) -> list[tuple[int, int, int] | None]:
        """Inode, time and size of the files, which change when one is replaced."""
        stamps: list[tuple[int, int, int] | None] = []
        for path in (self._cert, self._key):
            try:
                found = os.stat(path)
            except OSError:
                stamps.append(None)
            else:
                stamps.append((found.st_ino, found.st_mtime_ns, found.st_size))
        return stamps

    def _load(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        try:
            with unindented(path := self._cert) as cert, unindented(path := self._key) as key:
                context.load_cert_chain(cert, key, password="")  # else OpenSSL would prompt for one
        except ssl.SSLError as error:
            raise UserError(why_refused([self._cert], self._key, error.reason or "their content is damaged")) from error
        except ValueError as error:
            raise UserError(f"wrong TLS file {path}: {error}") from error
        except OSError as error:
            raise UserError(f"cannot read the TLS files {self._cert}, {self._key}: {error.strerror}") from error
        return context
