"""No certificate in a file is passed over without a warning."""

import base64
import random
import ssl
import textwrap
import time
from urllib.parse import quote

import pytest
import trustme

from shoalfs.base import pem_mistakes
from shoalfs.s3.http.tls import ServerCertificate
from shoalfs.transport.carriers.tls import TlsContexts, TlsPaths

FIRST, SECOND = (trustme.CA().cert_pem.bytes().decode() for _ in range(2))
FORMS = [
    lambda text: textwrap.indent(text, "  "),
    lambda text: textwrap.indent(text, "> "),
    lambda text: f'"{text}"',
    lambda text: text.replace("\n", " "),
    lambda text: text.replace("\n", "\\n"),
    lambda text: text.replace("\n", "\r\n"),
    lambda text: text.replace("--", "\N{EM DASH}"),
    lambda text: text.replace(" ", "\N{NO-BREAK SPACE}"),
    lambda text: text.replace("CERTIFICATE", "CERTIFICATE REQUEST"),
    lambda text: text.replace("BEGIN CERTIFICATE", "Begin Certificate"),
    lambda text: "\n".join(text.splitlines()[1:-1]),
    lambda text: text[1:],
    lambda text: "\ufeff" + text,
    lambda text: "\n" + text,
    lambda text: "# BEGIN ANSIBLE MANAGED BLOCK\nSHA256 " + "AB" * 32 + "\n" + text,
    lambda text: base64.b64encode(text.encode()).decode(),
    lambda text: "\0".join(text),
    quote,
]


def test_left_out_is_what_openssl_passes_over(tmp_path):
    chance, path, outcomes = random.Random(1), tmp_path / "ca.pem", set()
    for forms in [[one] for one in FORMS] + [chance.sample(FORMS[:-3], 2) for _ in range(100)]:
        pasted = SECOND
        for form in forms:
            pasted = form(pasted)
        text = chance.choice([FIRST + pasted, f"{pasted}\n{FIRST}"])
        path.write_bytes(text.encode())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            context.load_verify_locations(path)
        except ssl.SSLError:
            assert pem_mistakes.mistake_in(text, pem_mistakes.CERTIFICATE), text
            continue
        outcomes.add(taken := context.cert_store_stats()["x509"])
        assert (pem_mistakes.left_out_of(text) is None) == (taken == 2), text
    assert outcomes == {1, 2}


@pytest.mark.parametrize("which", ["ca", "cert", "gateway"])
def test_badly_pasted_second_certificate_is_named_once(tmp_path, caplog, which):
    issued = (authority := trustme.CA()).issue_cert("localhost")
    for name, pem in ("ca", authority.cert_pem), ("cert", issued.cert_chain_pems[0]), ("key", issued.private_key_pem):
        pem.write_to_path(tmp_path / name)
    with (pasted := tmp_path / which.replace("gateway", "cert")).open("a") as file:
        file.write(textwrap.indent(SECOND, "  "))
    paths = TlsPaths(*(str(tmp_path / name) for name in ("ca", "cert", "key")))
    for _ in range(2):
        ServerCertificate(paths.cert, paths.key) if which == "gateway" else TlsContexts(paths)
    (warning,) = caplog.messages
    assert (str(pasted) in warning, "it is indented" in warning) == (True, True)


def test_file_in_base64_is_named():
    assert "base64 -d" in pem_mistakes.mistake_in(base64.b64encode(FIRST.encode()).decode(), pem_mistakes.CERTIFICATE)


@pytest.mark.parametrize("filling", ["\n", "A\n", "BEGIN", "-", "a" * 59 + " "])
def test_mistakes_are_found_in_linear_time(filling):
    began_s = time.process_time()
    for start in "", FIRST[:200]:
        text = start + filling * (200_000 // len(filling))
        assert pem_mistakes.mistake_in(text, pem_mistakes.CERTIFICATE)
        pem_mistakes.left_out_of(text)
    assert time.process_time() - began_s < 3  # the square of it would take half a minute
