"""The certificate authority (CA) of a cluster.

The CA is one key, which the cluster keeps (see `node.features.operations.enrollment`). It signs a certificate for each
member, and members trust only certificates that it has signed. The cluster id is part of the CA's certificate, so
members of different clusters never accept each other.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from consensus.system import clock, entropy
from consensus.system.text import read_pem
from consensus.transport.handshake import dns_name
from node.pki.certificates import cluster_id_of, utc_now

CA_VALIDITY_DAYS = 3650
RENEWED_VALIDITY_DAYS = 90  # For the certificates that the cluster issues and renews.
RENEW_BEFORE = timedelta(days=RENEWED_VALIDITY_DAYS // 2)
CA_CERTIFICATE = "ca.crt"
CA_KEY = "ca.key"
CERTIFICATE = "node.crt"
KEY = "node.key"

_SKEW = timedelta(minutes=5)  # Backdate certificates so that a node whose clock is behind accepts them.
_CA_START = datetime(1970, 1, 2, tzinfo=UTC)  # A CA that is created under a fast clock is valid after its correction.
_GENERATED_NAME = "Meridian cluster authority"
_REMOVAL_PREFIX = b"meridian removed member "
_MEMBER = re.compile(r"(?=.{1,63}\Z)[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*", re.ASCII)
_CLUSTER_ID = re.compile(r"[0-9a-f]{32}", re.ASCII)


class CertificateAuthorityError(Exception):
    """A CA operation failed: a directory holds no valid CA, or a member name is invalid.

    The message gives the remedy.
    """


@dataclass(frozen=True, slots=True)
class IssuedCertificate:
    """A member's certificate and private key, and the CA certificate that verifies its peers, all as PEM."""

    member: str
    expires: datetime
    ca: bytes
    certificate: bytes
    key: bytes = field(repr=False)

    @property
    def files(self) -> dict[str, bytes]:
        """The contents of each file, keyed by the file name that a node expects."""
        return {CA_CERTIFICATE: self.ca, CERTIFICATE: self.certificate, KEY: self.key}


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """The CA that signs the certificates of a cluster's members. `cluster_id` has 32 hexadecimal characters."""

    cluster_id: str
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey = field(repr=False)

    @classmethod
    def create(cls, cluster_id: str = "", key: ec.EllipticCurvePrivateKey | None = None) -> Self:
        """Create a CA that is valid for ten years, by default with a new cluster id and a new key."""
        cluster_id = cluster_id or entropy.token_bytes(16).hex()
        key = key or generate_key()
        # During a rotation, two CAs are trusted. TLS libraries look them up by name, so their names must differ.
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:4].hex()
        name = _name(f"{_GENERATED_NAME} {key_id}", cluster_id)
        builder = _builder(name, name, key.public_key(), _CA_START, _expiry(CA_VALIDITY_DAYS))
        certificate = (
            builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(authority=True), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
            .sign(key, hashes.SHA256())
        )
        return cls(cluster_id, certificate, key)

    @classmethod
    def load(cls, directory: Path) -> Self:
        """Load a CA from a directory that contains its `files`.

        Raises:
            CertificateAuthorityError: the files are missing or invalid, or the key does not match the certificate.
        """
        try:
            certificate_pem = read_pem(directory / CA_CERTIFICATE)
            key_pem = read_pem(directory / CA_KEY)
            return cls.parse(certificate_pem.encode(), key_pem.encode(), directory)
        except FileNotFoundError as error:
            raise CertificateAuthorityError(f"no CA in {directory}: {error}") from error
        except OSError as error:
            raise CertificateAuthorityError(f"cannot read the CA in {error.filename}: {error.strerror}") from error

    @classmethod
    def parse(cls, certificate_pem: bytes, key_pem: bytes, directory: Path = Path()) -> Self:
        """Parse the contents of a CA's `files`. Raises the same errors as `load`, which name `directory`."""
        try:
            certificate = x509.load_pem_x509_certificate(certificate_pem)
            key = load_pem_private_key(key_pem, None)
        except (ValueError, TypeError) as error:
            raise CertificateAuthorityError(f"cannot read the CA in {directory}: {error}") from error

        cluster_id = cluster_id_of(certificate)
        if not _CLUSTER_ID.fullmatch(cluster_id):
            raise CertificateAuthorityError(
                f"{directory / CA_CERTIFICATE} is not a cluster CA certificate: "
                "its organization (O) must be a cluster id of 32 hexadecimal characters"
            )
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.curve.name not in ("secp256r1", "secp384r1"):
            raise CertificateAuthorityError(f"{directory / CA_KEY} is not a P-256 or P-384 key")
        if certificate.issuer != certificate.subject:
            raise CertificateAuthorityError(f"{directory / CA_CERTIFICATE} is not a self-signed root certificate")
        if key.public_key() != certificate.public_key():
            raise CertificateAuthorityError(
                f"{directory / CA_KEY} is not the private key of {directory / CA_CERTIFICATE}"
            )
        return cls(cluster_id, certificate, key)

    @property
    def files(self) -> dict[str, bytes]:
        """The contents of each file, keyed by the file name that `load` expects."""
        return {CA_CERTIFICATE: _pem(self.certificate), CA_KEY: encode_key(self.key)}

    @property
    def expires(self) -> datetime:
        """The expiry time of the CA certificate, after which no member certificate is valid."""
        return self.certificate.not_valid_after_utc

    def issue(
        self, member: str, days: int = RENEWED_VALIDITY_DAYS, not_before: datetime | None = None
    ) -> IssuedCertificate:
        """Issue a new key and a certificate for it. The arguments and the errors are those of `sign`."""
        key = generate_key()
        certificate = self.sign(member, key.public_key(), days, not_before)
        expires = x509.load_pem_x509_certificate(certificate).not_valid_after_utc
        return IssuedCertificate(member, expires, _pem(self.certificate), certificate, encode_key(key))

    def sign(
        self, member: str, public_key: ec.EllipticCurvePublicKey, days: int, not_before: datetime | None = None
    ) -> bytes:
        """Return a PEM certificate for `member` that is valid for `days` from now, or until the CA expires.

        `not_before` determines whether the certificate counts as revoked (see `valid_from`).

        Raises:
            CertificateAuthorityError: the member name is invalid, or the CA has expired.
        """
        if self.expires <= utc_now():
            raise CertificateAuthorityError(f"the CA certificate expired on {self.expires:%Y-%m-%d}: create a new CA")

        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
        name = dns_name(check_member_name(member), self.cluster_id)
        subject = _name(member, self.cluster_id)
        end = min(_expiry(days), self.expires)
        builder = _builder(subject, self.certificate.subject, public_key, not_before or valid_from(), end)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        certificate = (
            builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
            .add_extension(issuer, critical=False)
            .sign(self.key, hashes.SHA256())
        )
        return _pem(certificate)

    def sign_removal(self, member_id: str) -> bytes:
        """Return a proof that the member with this id has been removed, for `is_removal_signed`."""
        return self.key.sign(_REMOVAL_PREFIX + member_id.encode(), ec.ECDSA(hashes.SHA256()))


def is_removal_signed(authority: x509.Certificate, member_id: str, signature: bytes) -> bool:
    """Return whether a signature is the result of `sign_removal` for this CA and member."""
    key = authority.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    try:
        key.verify(signature, _REMOVAL_PREFIX + member_id.encode(), ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        return False
    return True


def is_generated(certificate: x509.Certificate) -> bool:
    """Return whether a CA certificate has the name that `CertificateAuthority.create` gives it."""
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return any(str(name.value).startswith(_GENERATED_NAME) for name in names)


def valid_from(revoked: int = 0) -> datetime:
    """Return the start of a new certificate's validity, given the value of `Membership.revoked` for its name."""
    return max(_cluster_now() - _SKEW, datetime.fromtimestamp(revoked, UTC))


def renewed_from(certificate: x509.Certificate, revoked: int) -> datetime:
    """Return the start of validity for a certificate's successor. `revoked` is the same as for `valid_from`.

    The start changes only if it is in the future. It never crosses `revoked`, so a renewal neither undoes a revocation
    nor, under a slow clock, causes one.
    """
    start = certificate.not_valid_before_utc
    return start if start <= _cluster_now() else min(start, valid_from(revoked))


def _cluster_now() -> datetime:
    return datetime.fromtimestamp(clock.cluster_ms() // 1000, UTC)


def _expiry(days: int) -> datetime:
    """Return a time that is at least `days` away for both this machine and the majority of the members."""
    return max(utc_now(), _cluster_now()) + timedelta(days)


def generate_key() -> ec.EllipticCurvePrivateKey:
    """Generate a P-256 key."""
    return ec.generate_private_key(ec.SECP256R1())


def encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Encode a key as unencrypted PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def check_member_name(name: str) -> str:
    """Validate and return a member name, which is also a node name, a directory name and part of a DNS name.

    Raises:
        CertificateAuthorityError: the name is invalid.
    """
    if not _MEMBER.fullmatch(name):
        raise CertificateAuthorityError(
            f"{name[:80]!r} is not a valid member name: use at most 63 characters, in labels of lower-case letters, "
            "digits and '-' separated by '.'"
        )
    return name


def _name(common_name: str, cluster_id: str) -> x509.Name:
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
        ]
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: ec.EllipticCurvePublicKey, start: datetime, end: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(int.from_bytes(entropy.token_bytes(16)) + 1)
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.PEM)
