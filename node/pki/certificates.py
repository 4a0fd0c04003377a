"""Parsing and validation of a member's certificate, its key and the CA certificates that it trusts."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import NameOID

from consensus.system import clock
from consensus.transport.handshake import SUFFIX, dns_name


def utc_now() -> datetime:
    """Return the current time in whole seconds, which is the precision of certificates."""
    return datetime.fromtimestamp(clock.wall_ms() // 1000, UTC)


def fingerprint(certificate: x509.Certificate) -> str:
    """Return the SHA-256 hash of a certificate, in hexadecimal."""
    return certificate.fingerprint(hashes.SHA256()).hex()


def cluster_id_of(certificate: x509.Certificate) -> str:
    """Return the organization (O) of a certificate's subject, or "" if it does not have exactly one."""
    values = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    return str(values[0].value) if len(values) == 1 else ""


@dataclass(frozen=True, slots=True)
class MemberCertificate:
    """A member's certificate followed by any intermediate ones, and the CA certificates that the member trusts."""

    chain: list[x509.Certificate]
    trusted: list[x509.Certificate]

    @classmethod
    def parse(cls, ca: bytes, certificate: bytes, key: bytes) -> Self:
        """Parse the contents of the three PEM files.

        Raises:
            ValueError: a file is invalid, or the key does not belong to the certificate.
        """
        try:
            parsed = cls(x509.load_pem_x509_certificates(certificate), x509.load_pem_x509_certificates(ca))
            public_key = load_pem_private_key(key, None).public_key()
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise ValueError("the certificate, the CA certificate or the unencrypted key is not valid PEM") from error
        if public_key != parsed.chain[0].public_key():
            raise ValueError("the key does not belong to the certificate")
        return parsed

    @property
    def issuer(self) -> x509.Certificate | None:
        """The trusted CA that signed the chain, or None if there is none."""
        for certificate in self.chain:
            for authority in self.trusted:
                with suppress(ValueError, TypeError, InvalidSignature):
                    certificate.verify_directly_issued_by(authority)
                    return authority
        return None

    @property
    def expires(self) -> datetime:
        """The earliest expiry time of the chain and its CA."""
        return min(certificate.not_valid_after_utc for certificate in (*self.chain, self.issuer) if certificate)

    def problem(self, member: str, cluster_id: str) -> str:
        """Return the reason why other members would reject the certificate, or "" if they would accept it."""
        leaf = self.chain[0]
        expected = dns_name(member, cluster_id)
        names: list[str] = []
        for extension in leaf.extensions:
            if isinstance(extension.value, x509.SubjectAlternativeName):
                names += [name for name in extension.value.get_values_for_type(x509.DNSName) if name.endswith(SUFFIX)]
        common_names = [attribute.value for attribute in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
        if (names, common_names, cluster_id_of(leaf)) != ([expected], [member], cluster_id):
            return (
                f"the certificate is for {leaf.subject.rfc4514_string()} and the DNS names {names}, but this node "
                f"needs CN={member},O={cluster_id} and {expected}"
            )

        if self.issuer is None:
            return "the certificate is not signed by a CA that this node trusts"
        if self.expires <= utc_now():
            return f"the certificate or its CA expired on {self.expires:%F %T} UTC"
        start = max(leaf.not_valid_before_utc, self.issuer.not_valid_before_utc)
        if start > utc_now():
            return f"the certificate is not valid until {start:%F %T} UTC, by this node's clock"
        return ""
