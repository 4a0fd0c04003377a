"""Creates valid and invalid cluster member certificates quickly, without starting a process."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

CLUSTER_ID = "c" * 32


@dataclass(frozen=True)
class CertificateFiles:
    """The paths of the PEM files of one issued certificate."""

    ca: Path
    certificate: Path
    key: Path

    def client_context(self) -> ssl.SSLContext:
        """Return a TLS context for a client that presents this certificate and trusts its CA."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.ca)
        context.load_cert_chain(self.certificate, self.key)
        return context

    def server_context(self) -> ssl.SSLContext:
        """Return a TLS context for a server that presents this certificate and does not verify clients."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, self.key)
        return context


class CertificateAuthority:
    """A certificate authority that writes its certificate, and those that it issues, to a directory."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _name("authority", CLUSTER_ID)
        self._issued_count = 0
        self.file = directory / "ca.pem"
        certificate = self._builder(self._name, self._key).add_extension(
            x509.BasicConstraints(ca=True, path_length=0), critical=True
        )
        self.file.write_bytes(_pem(certificate.sign(self._key, hashes.SHA256())))

    def issue(self, member: str, cluster_id: str = CLUSTER_ID, *extra_names: str) -> CertificateFiles:
        """Issue a member certificate in the same format as the cluster's real CA.

        `extra_names` adds further common names to the subject, which the real CA never does.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        self._issued_count += 1
        files = CertificateFiles(
            self.file, self._directory / f"{self._issued_count}.pem", self._directory / f"{self._issued_count}.key"
        )
        name = x509.DNSName(f"{member}.{cluster_id}.meridian")
        certificate = self._builder(_name(member, cluster_id, *extra_names), key).add_extension(
            x509.SubjectAlternativeName([name]), critical=False
        )
        files.certificate.write_bytes(_pem(certificate.sign(self._key, hashes.SHA256())))
        files.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        return files

    def _builder(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder().subject_name(subject).issuer_name(self._name).public_key(key.public_key())
        builder = builder.serial_number(x509.random_serial_number())
        return builder.not_valid_before(now - timedelta(hours=1)).not_valid_after(now + timedelta(days=1))


def _name(common_name: str, organization: str, *extra_names: str) -> x509.Name:
    names = [x509.NameAttribute(NameOID.COMMON_NAME, name) for name in (common_name, *extra_names)]
    return x509.Name([*names, x509.NameAttribute(NameOID.ORGANIZATION_NAME, organization)])


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
