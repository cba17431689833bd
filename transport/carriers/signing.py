"""Keys, certificates and signatures of a cluster's own authority. All keys are ECDSA on P-256, and travel as PEM.

A machine's certificate has its name (commonName), the id of its key (serialNumber in the subject), its role (a URI,
see base/certificate.py) and, for a server, its address. The authority's has the cluster's name and id.

Input that is not what it should be raises ValueError. Times are seconds since 1970.
"""

import hashlib
import ipaddress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shoalfs.base.certificate import RIGHTS, ROLE_URI, SERVER_ROLES

CLOCK_SKEW_S_MAX: Final = 300  # certificates are valid from this long before they are issued
AUTHORITY_LIFE_S: Final = 30 * 365 * 86_400

_KEY_ID_DIGITS: Final = 24
_PEM: Final = serialization.Encoding.PEM
_SIGNATURE: Final = ec.ECDSA(hashes.SHA256())


@dataclass(frozen=True, slots=True)
class Holder:
    """Whom a certificate is for. ``address``: a DNS name or an IP address; empty if it serves nothing."""

    name: str
    role: str
    address: str
    public_key: bytes

    @property
    def key_id(self) -> str:
        return key_id(self.public_key)


@dataclass(frozen=True, slots=True)
class Certificate:
    holder: Holder
    issued_s: int
    ends_s: int

    @property
    def life_s(self) -> int:
        return self.ends_s - self.issued_s


def new_key() -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def public_of(key: bytes) -> bytes:
    return _public_pem(_private(key).public_key())


def key_id(public_key: bytes) -> str:
    """An id of the key that does not depend on how the key is encoded."""
    return hashlib.sha256(_public_pem(_public(public_key))).hexdigest()[:_KEY_ID_DIGITS]


def sign(key: bytes, text: bytes) -> bytes:
    return _private(key).sign(text, _SIGNATURE)


def check_signature(public_key: bytes, text: bytes, signature: bytes) -> None:
    try:
        _public(public_key).verify(signature, text, _SIGNATURE)
    except InvalidSignature:
        raise ValueError("the signature is not by that key") from None


def new_authority(key: bytes, cluster_name: str, cluster_id: str, now_s: int) -> bytes:
    """The self-signed certificate of an authority with this key."""
    private, subject = _private(key), _subject(cluster_name, cluster_id)
    builder = (
        _begin(subject, private.public_key(), now_s, AUTHORITY_LIFE_S)
        .issuer_name(subject)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(is_authority=True), critical=True)
    )
    return builder.sign(private, hashes.SHA256()).public_bytes(_PEM)


def cluster_of(authority: bytes) -> tuple[str, str]:
    """The name and the id of the authority's cluster."""
    found = _load(authority)
    return _field(found, NameOID.COMMON_NAME), _field(found, NameOID.SERIAL_NUMBER)


def fingerprint(authority: bytes) -> bytes:
    """A hash of the whole text, because TLS would trust every certificate in it."""
    return hashlib.sha256(authority).digest()


def issue(authority: bytes, authority_key: bytes, holder: Holder, now_s: int, life_s: int) -> bytes:
    signer, private = _load(authority), _private(authority_key)
    if signer.public_key() != private.public_key():
        raise ValueError("the key is not that of the authority")
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(ROLE_URI + holder.role)]
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if RIGHTS[holder.role] & SERVER_ROLES:
        # Without any DNS name, TLS would take the machine's name for one. Nothing has a name in .invalid (RFC 6761).
        names += [_address(holder.address), x509.DNSName("machine.invalid")]
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
    builder = (
        _begin(_subject(holder.name, holder.key_id), _public(holder.public_key), now_s, life_s)
        .issuer_name(signer.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(is_authority=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(private.public_key()), critical=False)
    )
    return builder.sign(private, hashes.SHA256()).public_bytes(_PEM)


def read(certificate: bytes, authority: bytes) -> Certificate:
    """A machine's certificate, which ``authority`` must have issued. It may have ended."""
    found = _load(certificate)
    try:
        found.verify_directly_issued_by(_load(authority))
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError, x509.ExtensionNotFound:
        raise ValueError("the authority of this cluster did not issue it to a machine") from None
    (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
    addresses = [*names.get_values_for_type(x509.IPAddress), *names.get_values_for_type(x509.DNSName), ""]
    public = found.public_key()
    assert isinstance(public, ec.EllipticCurvePublicKey), "the authority signs no other"
    holder = Holder(
        _field(found, NameOID.COMMON_NAME), uri.removeprefix(ROLE_URI), str(addresses[0]), _public_pem(public)
    )
    issued_s = int(found.not_valid_before_utc.timestamp()) + CLOCK_SKEW_S_MAX
    return Certificate(holder, issued_s, int(found.not_valid_after_utc.timestamp()))


def _begin(subject: x509.Name, key: ec.EllipticCurvePublicKey, now_s: int, life_s: int) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(now_s - CLOCK_SKEW_S_MAX, UTC))
        .not_valid_after(datetime.fromtimestamp(now_s + life_s, UTC))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _subject(name: str, number: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name), x509.NameAttribute(NameOID.SERIAL_NUMBER, number)])


def _field(certificate: x509.Certificate, oid: x509.ObjectIdentifier) -> str:
    (attribute,) = certificate.subject.get_attributes_for_oid(oid)
    return str(attribute.value)


def _address(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _load(certificate: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(certificate)
    except ValueError, x509.InvalidVersion:
        raise ValueError("no certificate in PEM") from None


def _private(key: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        found = serialization.load_pem_private_key(key, password=None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        found = None
    if not isinstance(found, ec.EllipticCurvePrivateKey):
        raise ValueError("no ECDSA key in PEM")
    return found


def _public(key: bytes) -> ec.EllipticCurvePublicKey:
    try:
        found = serialization.load_pem_public_key(key)
    except ValueError, UnsupportedAlgorithm:
        found = None
    if not isinstance(found, ec.EllipticCurvePublicKey) or not isinstance(found.curve, ec.SECP256R1):
        raise ValueError("no public key on P-256 in PEM")
    return found


def _public_pem(key: ec.EllipticCurvePublicKey) -> bytes:
    return key.public_bytes(_PEM, serialization.PublicFormat.SubjectPublicKeyInfo)


def check_certificates(pem: bytes) -> None:
    """Raise ValueError, with the cause, unless ``pem`` has certificates that can be read."""
    x509.load_pem_x509_certificates(pem)


def check_key(pem: bytes) -> None:
    """Raise ValueError, with the cause, unless ``pem`` has a private key that can be read without a passphrase."""
    try:
        serialization.load_pem_private_key(pem, None)
    except (TypeError, UnsupportedAlgorithm) as error:
        raise ValueError(error) from error
