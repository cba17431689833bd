"""TLS sessions of Python's ssl module, as an independent peer of the extension's. The module cannot update keys."""

import ssl
from typing import cast

from shoalfs.base.buffers import Buffer
from shoalfs.transport.carriers.tls_session import PeerCertificate, Settings, Step


class PythonContext:
    def __init__(self, settings: Settings) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if settings.is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        if settings.is_server:
            context.num_tickets = 0  # sessions are not resumed: connections live long
        else:
            context.check_hostname = settings.verifies_peer and settings.checks_name
        context.verify_mode = ssl.CERT_REQUIRED if settings.verifies_peer else ssl.CERT_NONE
        try:
            if settings.files is not None:
                ca, cert, key = settings.files
                context.load_verify_locations(cafile=ca)
                context.load_cert_chain(cert, key)
            if settings.authority is not None:
                context.load_verify_locations(cadata=settings.authority.decode("ascii"))
        except OSError as error:
            raise ValueError(_reason(error)) from error
        self._context = context

    def session(self, server_name: str | None) -> _PythonSession:
        return _PythonSession(self._context, server_name)


class _PythonSession:
    native = None

    def __init__(self, context: ssl.SSLContext, server_name: str | None) -> None:
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_side=server_name is None, server_hostname=server_name)

    def handshake(self, cipher: Buffer) -> Step:
        self._in.write(cipher)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return Step(len(cipher), self._out.read(), False)
        except ssl.SSLError as error:
            return Step(len(cipher), self._out.read(), False, _reason(error), getattr(error, "verify_code", 0))
        return Step(len(cipher), self._out.read(), True)

    def peer(self) -> PeerCertificate | None:
        der, names = self._tls.getpeercert(binary_form=True), self._tls.getpeercert()
        if not der or not names:
            return None
        return PeerCertificate(der, {key: names.get(key, ()) for key in ("subject", "subjectAltName")})

    def encrypt(self, plain: memoryview) -> bytes:
        try:
            while plain:
                plain = plain[self._tls.write(plain) :]
        except ssl.SSLError as error:
            raise ConnectionError(_reason(error)) from error
        return self._out.read()

    def decrypt(self, cipher: Buffer, plain: memoryview) -> tuple[int, int, bool]:
        self._in.write(cipher)
        count, has_ended = 0, False
        try:
            while count < len(plain) and not has_ended:
                got = cast("int", self._tls.read(len(plain) - count, plain[count:]))
                count, has_ended = count + got, got == 0
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError) as error:
            has_ended = isinstance(error, ssl.SSLZeroReturnError)
        except ssl.SSLError as error:
            raise ConnectionError(_reason(error)) from error
        return len(cipher), count, has_ended


def _reason(error: OSError) -> str:
    return str(getattr(error, "verify_message", "") or getattr(error, "reason", "") or error).rstrip(".")
