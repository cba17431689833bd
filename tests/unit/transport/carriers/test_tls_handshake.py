"""The extension's handshake accepts, refuses and names the same peers as that of Python's ssl module."""

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from harness.python_tls import PythonContext
from shoalfs.process.config import parse
from shoalfs.transport.carriers.tls import TlsContexts
from shoalfs.transport.carriers.tls_session import WRONG_NAME, Context, Settings

KINDS = {"native": Context, "python": PythonContext}
IS_CA = x509.BasicConstraints(ca=True, path_length=None)


class Issued(NamedTuple):
    name: x509.Name
    key: object
    chain: bytes


def issue(signer, *extensions, subject="CN=host", days=(-1, 1), key=None):
    key, name = key or ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    signer = signer or Issued(name, key, b"")
    times = (datetime.now(UTC) + timedelta(day) for day in days)
    builder = x509.CertificateBuilder(signer.name, name, key.public_key(), 1, *times)
    for one in extensions:
        builder = builder.add_extension(one, critical=False)
    return Issued(name, key, builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.PEM) + signer.chain)


ROOT = issue(None, IS_CA, subject="CN=root")
GOOD = issue(ROOT)


def named(*names, **more):
    return issue(ROOT, x509.SubjectAlternativeName(names), **more)


@pytest.fixture(params=KINDS)
def kind(request):
    return KINDS[request.param]


@pytest.fixture
def files(tmp_path):
    numbers = count()

    def write(own, authority=ROOT.chain):
        key = own.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        paths = tuple(f"{tmp_path}/\udcff{next(numbers)}" for _ in range(3))  # names that are not UTF-8
        for path, text in zip(paths, (authority, own.chain, key), strict=True):
            Path(path).write_bytes(text)
        return paths

    return write


def shake(kind, dialling, accepting, name="host"):
    """The last step, and both sessions."""
    dialler = kind(Settings(is_server=False, **dialling)).session(name)
    acceptor = kind(Settings(is_server=True, **accepting)).session(None)
    step = dialler.handshake(b"")
    for side in (acceptor, dialler, acceptor):
        if step.failure is None:
            step = side.handshake(step.output)
    assert step.is_done == (step.failure is None)
    return step, dialler, acceptor


@pytest.mark.parametrize(
    ("shown", "failure"),
    [
        (issue(issue(ROOT, IS_CA, subject="CN=between")), None),
        (issue(ROOT, days=(-2, -1)), "has expired"),
        (issue(ROOT, days=(1, 2)), "not yet valid"),
        (issue(issue(ROOT, IS_CA, subject="CN=between", days=(-2, -1))), "has expired"),
        (issue(GOOD, x509.SubjectAlternativeName([x509.DNSName("host")]), subject="CN=other"), "invalid CA"),
        (issue(None), "signed certificate"),
        (issue(issue(None, IS_CA, subject="CN=root")), "signature failure"),
        (issue(ROOT, x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING])), "purpose"),
    ],
)
def test_both_sides_verify_the_chain(kind, files, shown, failure):
    for dialler, acceptor in (shown, GOOD), (GOOD, shown):
        step, *_ = shake(kind, {"files": files(dialler)}, {"files": files(acceptor)})
        assert step.is_done if failure is None else failure in step.failure


@pytest.mark.long
@pytest.mark.parametrize(
    ("has", "dialled", "fits"),
    [
        (x509.DNSName("a.b.test"), "A.b.test", True),
        (x509.DNSName("a.b.test"), "host", False),
        (x509.DNSName("a.b.test\0.c.test"), "a.b.test", False),
        (x509.DNSName("*.b.test"), "a.b.test", True),
        (x509.DNSName("*.b.test"), "a.a.b.test", False),
        (x509.DNSName("a*.b.test"), "aa.b.test", False),
        (x509.DNSName("xn--4ca.test"), "\xe4.test", True),
        (x509.DNSName("127.0.0.1"), "127.0.0.1", False),
        (x509.IPAddress(ip_address("127.0.0.1")), "127.0.0.2", False),
        (x509.IPAddress(ip_address("127.0.0.1")), "host", True),  # by its common name
        (x509.IPAddress(ip_address("::1")), "0::1", True),
    ],
)
def test_dialler_checks_the_name(kind, files, has, dialled, fits):
    both = {"files": files(named(has))}
    step, *_ = shake(kind, both, both, dialled)
    assert step.is_done if fits else step.verify_code in WRONG_NAME and dialled in step.failure
    assert shake(kind, both | {"checks_name": False}, both, dialled)[0].is_done


@pytest.mark.parametrize("name", ["", ".test", "host\0.test"])
def test_name_that_would_match_others_is_refused(kind, name):
    with pytest.raises((ValueError, TypeError)):
        kind(Settings(is_server=False, authority=ROOT.chain)).session(name)


def alone(issued, signer):
    return issued._replace(chain=issued.chain.removesuffix(signer.chain))


def test_certificate_without_a_chain_gets_it_from_its_own_authorities(kind, files):
    between, other = issue(ROOT, IS_CA, subject="CN=between"), issue(None, IS_CA, subject="CN=other")
    for signer, is_trusted in (ROOT, True), (between, True), (other, False):
        sides = {"files": files(alone(issue(signer), signer), signer.chain + ROOT.chain)}, {"files": files(GOOD)}
        assert shake(kind, *sides)[0].is_done == shake(kind, *reversed(sides))[0].is_done == is_trusted


@pytest.mark.parametrize(
    ("dialler", "acceptor", "bits"),
    [(128, 128, 128), (128, 256, 256), (256, 128, 256), ("older", 128, 128), ("older", 256, 256), (128, "older", 256)],
)
def test_cipher_is_aes_128_unless_one_end_wants_more(files, dialler, acceptor, bits):
    """Python's ssl module has the cipher suites of 0.8.0."""

    def context(choice, is_server):
        settings = Settings(is_server=is_server, files=files(GOOD))
        return PythonContext(settings) if choice == "older" else Context(replace(settings, cipher_bits=choice))

    hello = context(dialler, False).session("host").handshake(b"").output
    answer = context(acceptor, True).session(None).handshake(hello).output
    at = 44 + answer[43]  # in the ServerHello, behind the session's id
    assert answer[at : at + 2] == {128: b"\x13\x01", 256: b"\x13\x02"}[bits]


def test_peer_with_only_short_keys_is_refused_where_long_ones_are_wanted(files):
    hello = Context(Settings(is_server=False, files=files(GOOD))).session("host").handshake(b"").output
    only_short = hello.replace(b"\x13\x01\x13\x02\x13\x03", b"\x13\x01" * 3)
    assert only_short != hello
    paths = parse(
        {"tls": dict(zip(("ca", "cert", "key", "cipher"), (*files(GOOD), "AES256"), strict=True))}, "test"
    ).tls.paths
    assert TlsContexts(paths).acceptor.session(None).handshake(only_short).failure == "no shared cipher"


def test_root_is_not_added_to_a_certificate(files):
    def sent_bytes(own):
        hello = Context(Settings(is_server=False, authority=ROOT.chain)).session("host").handshake(b"").output
        return len(Context(Settings(is_server=True, files=files(own))).session(None).handshake(hello).output)

    assert sent_bytes(alone(GOOD, ROOT)) < sent_bytes(GOOD) - len(ROOT.chain) // 2


def test_only_a_verified_certificate_names_the_peer(kind, files):
    lax, other = {"files": files(GOOD), "verifies_peer": False}, issue(None, IS_CA, subject="CN=other").chain
    assert [side.peer() for side in shake(kind, lax, lax)[1:]] == [None, None]
    assert shake(kind, {"authority": other + ROOT.chain}, lax)[1].peer() is not None
    assert shake(kind, {"authority": other, "checks_name": False}, lax)[0].verify_code
    assert shake(kind, {"authority": ROOT.chain}, {"files": files(GOOD)})[0].failure


def test_names_are_spelt_the_same(files):
    odd = named(
        x509.IPAddress(ip_address("2001:db8::a")),
        x509.IPAddress(ip_address("127.0.0.1")),
        x509.UniformResourceIdentifier("shoalfs:role:metadata\0x"),
        x509.RFC822Name("a@b.test"),
        x509.DirectoryName(x509.Name.from_rfc4514_string("CN=a+O=b,C=DE")),
        x509.RegisteredID(x509.ObjectIdentifier("1.2.3.4")),
        x509.OtherName(x509.ObjectIdentifier("1.3.6.1.4.1.311.20.2.3"), b"\x0c\x03a:b"),
        x509.OtherName(x509.ObjectIdentifier("1.2.3"), b"\x05\x00"),
        *(x509.DNSName(f"host-{number}.test") for number in range(2000)),  # more than a record
        subject="CN=\xe4+OU=x,2.5.4.5=7,1.2.3.4=y,DC=a,DC=b,O=",
    )
    for shown in (GOOD, odd, named(x509.DNSName("host"), subject="")):
        native, python = (shake(k, {"files": files(shown)}, {"files": files(GOOD)})[2].peer() for k in KINDS.values())
        assert native is not None
        assert native == python


def test_name_that_is_not_text_is_an_error(kind, files):
    shown = issue(ROOT, x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, b"\x30\x03\x86\x01\xff"))
    with pytest.raises(ValueError, match="utf-8"):
        shake(kind, {"files": files(shown)}, {"files": files(GOOD)})[2].peer()


def test_wrong_certificates_and_keys_are_not_loaded(kind, files):
    weak = rsa.generate_private_key(65537, 1024)
    wrong = [{"files": files(GOOD._replace(key=key))} for key in (ROOT.key, weak)]
    wrong += [{"files": files(issue(ROOT, key=weak))}, {"files": files(GOOD, b"")}]
    wrong += [{"authority": text} for text in (b"", b"text", ROOT.chain + ROOT.chain[:100])]
    for settings in wrong:
        with pytest.raises(ValueError, match=r"\w"):
            kind(Settings(is_server=False, **settings))


def test_damaged_handshake_gives_no_session(files):
    contexts = [KINDS["native"](Settings(is_server=side, files=files(GOOD))) for side in (False, True)]
    for rng in map(random.Random, range(60)):
        sides, output, damaged = (contexts[0].session("host"), contexts[1].session(None)), b"", rng.randrange(3)
        for turn in range(4):
            output = bytearray(sides[turn % 2].handshake(output).output)
            if turn == damaged:
                output[-rng.randrange(1, 200)] ^= rng.randrange(1, 256)
        with pytest.raises(ConnectionError, match="not complete"):
            sides[1].encrypt(memoryview(b"secret"))
