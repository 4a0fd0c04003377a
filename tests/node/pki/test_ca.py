"""The cluster's certificate authority and the member certificates that it issues."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from consensus.system.clock import wall_ms
from node.pki.ca import CertificateAuthority, CertificateAuthorityError, check_member_name

AUTHORITY = CertificateAuthority.create()


def now() -> datetime:
    return datetime.fromtimestamp(wall_ms() / 1000, UTC)


def write_files(directory: Path, files: dict[str, bytes]) -> None:
    directory.mkdir(parents=True)
    for name, content in files.items():
        (directory / name).write_bytes(content)


def subject_values(certificate: x509.Certificate, oid: x509.ObjectIdentifier) -> list[object]:
    return [each.value for each in certificate.subject.get_attributes_for_oid(oid)]


def test_ca_can_sign_only_leaf_certificates() -> None:
    certificate = AUTHORITY.certificate
    assert subject_values(certificate, NameOID.ORGANIZATION_NAME) == [AUTHORITY.cluster_id]
    assert len(bytes.fromhex(AUTHORITY.cluster_id)) == 16
    basic = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    assert basic.critical
    assert (basic.value.ca, basic.value.path_length) == (True, 0)
    usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
    assert (usage.key_cert_sign, usage.digital_signature) == (True, False)
    assert timedelta(days=3649) < AUTHORITY.expires - now() <= timedelta(days=3650)


def test_member_certificate_names_the_member_and_its_cluster() -> None:
    issued = AUTHORITY.issue("eu-1")
    certificate = x509.load_pem_x509_certificate(issued.certificate)
    assert subject_values(certificate, NameOID.COMMON_NAME) == ["eu-1"]
    assert subject_values(certificate, NameOID.ORGANIZATION_NAME) == [AUTHORITY.cluster_id]
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == [f"eu-1.{AUTHORITY.cluster_id}.meridian"]
    purposes = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert set(purposes) == {ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH}
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert timedelta(days=89) < issued.expires - now() <= timedelta(days=90)
    key = load_pem_private_key(issued.key, None)
    assert key.public_key() == certificate.public_key()
    assert issued.key.decode() not in repr(issued)


def test_certificate_passes_web_pki_verification_only_with_its_own_ca() -> None:
    issued = AUTHORITY.issue("eu-1")
    certificate = x509.load_pem_x509_certificate(issued.certificate)
    name = x509.DNSName(f"eu-1.{AUTHORITY.cluster_id}.meridian")
    policy = PolicyBuilder().store(Store([AUTHORITY.certificate]))
    policy.build_server_verifier(name).verify(certificate, [])
    policy.build_client_verifier().verify(certificate, [])
    foreign = PolicyBuilder().store(Store([CertificateAuthority.create().certificate]))
    with pytest.raises(VerificationError):
        foreign.build_server_verifier(name).verify(certificate, [])


def test_ssl_module_loads_the_issued_files(tmp_path: Path) -> None:
    write_files(tmp_path / "node", AUTHORITY.issue("eu-1").files)
    context = ssl.create_default_context(cafile=str(tmp_path / "node" / "ca.crt"))
    context.load_cert_chain(tmp_path / "node" / "node.crt", tmp_path / "node" / "node.key")


def test_certificates_expire_with_the_ca_and_have_unique_serials() -> None:
    issued = [AUTHORITY.issue("eu-1", days=3650) for _ in range(3)]
    assert all(each.expires <= AUTHORITY.expires for each in issued)
    assert len({x509.load_pem_x509_certificate(each.certificate).serial_number for each in issued}) == 3


@pytest.mark.parametrize("name", ["a", "eu-1", "node.eu-1", "0", "a" * 63])
def test_valid_member_names_are_accepted(name: str) -> None:
    assert check_member_name(name) == name


@pytest.mark.parametrize(
    "name", ["", "-a", "a-", "a..b", ".a", "a.", "A", "a_b", "a/b", "..", "a b", "a\n", "ä", "*", "a" * 64, "a=b"]
)
def test_invalid_member_names_are_rejected(name: str) -> None:
    with pytest.raises(CertificateAuthorityError, match="is not a valid member name"):
        AUTHORITY.issue(name)


def test_saved_ca_is_loaded_unchanged(tmp_path: Path) -> None:
    write_files(tmp_path / "deep" / "authority", AUTHORITY.files)
    read = CertificateAuthority.load(tmp_path / "deep" / "authority")
    assert read.cluster_id == AUTHORITY.cluster_id
    assert read.files == AUTHORITY.files


def test_missing_or_invalid_ca_is_reported(tmp_path: Path) -> None:
    with pytest.raises(CertificateAuthorityError, match="no CA in"):
        CertificateAuthority.load(tmp_path)
    other_key, member_certificate = CertificateAuthority.create().files["ca.key"], AUTHORITY.issue("a").certificate
    for name, files, message in (
        ("damaged", AUTHORITY.files | {"ca.key": b"x"}, "cannot read the CA"),
        ("mixed", AUTHORITY.files | {"ca.key": other_key}, "is not the private key of"),
        ("member", AUTHORITY.files | {"ca.crt": member_certificate}, "is not a self-signed root"),
    ):
        write_files(tmp_path / name, files)
        with pytest.raises(CertificateAuthorityError, match=message):
            CertificateAuthority.load(tmp_path / name)
