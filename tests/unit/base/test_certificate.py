"""What a certificate says of its holder, and what it keeps him from being."""

import datetime
import ipaddress
import re
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID as Purpose
from cryptography.x509.oid import NameOID

from harness.in_process.echo_server import ECHO, Number, Place
from shoalfs.base.certificate import as_peer
from shoalfs.base.errors import NotAllowed
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tls import TlsPaths
from shoalfs.transport.carriers.tls_session import terms_of

BEGAN = datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)
ENDS = BEGAN.replace(year=2120)


def named(name):
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


class Authority:
    def __init__(self, ends=ENDS):
        self.ends = ends
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.certificate = self.sign("authority", self.key, [x509.BasicConstraints(ca=True, path_length=None)])

    def sign(self, name, key, extensions):
        identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        made = x509.CertificateBuilder(
            named("authority"),
            named(name),
            key.public_key(),
            x509.random_serial_number(),
            BEGAN,
            self.ends,
        )
        for extension in (identifier, signer, *extensions):
            made = made.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        return made.sign(self.key, hashes.SHA256())

    def issue(self, folder, name, purposes, more=()):
        key = ec.generate_private_key(ec.SECP256R1())
        address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
        extensions = [address, *more] + ([x509.ExtendedKeyUsage(purposes)] if purposes else [])
        certificate = self.sign(name, key, extensions)
        pem = serialization.Encoding.PEM
        secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        for file, data in (
            ("ca", self.certificate.public_bytes(pem)),
            (f"{name}-cert", certificate.public_bytes(pem)),
            (f"{name}-key", secret),
        ):
            (folder / f"{file}.pem").write_bytes(data)
        return TlsPaths(*(str(folder / f"{file}.pem") for file in ("ca", f"{name}-cert", f"{name}-key")))


@pytest.mark.parametrize(
    ("purposes", "clients_only"),
    [
        ([], False),
        ([Purpose.CLIENT_AUTH], True),
        ([Purpose.SERVER_AUTH], False),
        ([Purpose.CLIENT_AUTH, Purpose.SERVER_AUTH], False),
        ([Purpose.CLIENT_AUTH, Purpose.ANY_EXTENDED_KEY_USAGE], False),
        ([Purpose.CODE_SIGNING, Purpose.CLIENT_AUTH], True),
    ],
)
def test_what_a_certificate_is_for(tmp_path, purposes, clients_only):
    long = x509.SubjectAlternativeName([x509.DNSName(f"host-{number}.example") for number in range(100)])
    issuer = x509.IssuerAlternativeName(long)
    paths = Authority().issue(tmp_path, "any", purposes, [issuer])
    with open(paths.cert) as file:
        der = ssl.PEM_cert_to_DER_cert(file.read())
    assert terms_of(der) == (x509.load_der_x509_certificate(der).not_valid_after_utc, not clients_only)
    for length in range(0, len(der), 97):
        with pytest.raises(ValueError, match="malformed"):
            terms_of(der[:length])


def test_renewed_certificate_is_the_same_peer(tmp_path):
    def told(name):
        return ssl._ssl._test_decode_cert(Authority().issue(tmp_path, name, []).cert)  # what getpeercert says

    one, two = told("gpu-1"), told("gpu-2")
    peer = as_peer(one)
    assert peer == as_peer(told("gpu-1")) != as_peer(two)
    assert re.fullmatch("certificate gpu-1 [0-9a-f]{32}", peer)
    more = {"issuer": ((("commonName", "next"),),), "subjectAltName": (*one["subjectAltName"], ("DNS", "a-new-name"))}
    assert as_peer(one | more) == peer, "signed by the next authority, with one more name"
    assert as_peer(one | {"subjectAltName": (("DNS", "other"),)}) != peer, "machines whose subjects are the same"
    assert as_peer({}).startswith("certificate without a name ")


@pytest.mark.parametrize("role", ["client", "admin", "chunkserver", "mds"])
async def test_a_certificate_for_clients_makes_no_server(tmp_path, nursery, role):
    authority = Authority()
    both = [Purpose.CLIENT_AUTH, Purpose.SERVER_AUTH]
    server = await Place(
        Carriers.standard(authority.issue(tmp_path, "server", both)), "tcp:127.0.0.1:0", nursery
    ).start()
    mount = Place(Carriers.standard(authority.issue(tmp_path, "gpu-1", [Purpose.CLIENT_AUTH])), server.address, nursery)
    async with mount.network(role=role) as network:
        if role in ("client", "admin"):
            assert (await network.call(server.address, ECHO, Number(1))).body == Number(1)
            return
        with pytest.raises(NotAllowed, match=f"gpu-1 .* is for clients only .* a {role} needs one for servers, too"):
            await network.call(server.address, ECHO, Number(1))
    assert server.service.counters["hellos_refused"] >= 1
