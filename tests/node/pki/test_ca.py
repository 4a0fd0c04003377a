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
from node.pki.ca import CertificateAuthority, CertificateAuthorityError, check_member_name, create_directory_atomically

AUTHORITY = CertificateAuthority.create()


def now() -> datetime:
    return datetime.fromtimestamp(wall_ms() / 1000, UTC)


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
    assert timedelta(days=729) < issued.expires - now() <= timedelta(days=730)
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
    create_directory_atomically(tmp_path / "node", AUTHORITY.issue("eu-1").files)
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
    create_directory_atomically(tmp_path / "deep" / "authority", AUTHORITY.files)
    read = CertificateAuthority.load(tmp_path / "deep" / "authority")
    assert read.cluster_id == AUTHORITY.cluster_id
    assert read.files == AUTHORITY.files


def test_missing_or_invalid_ca_is_reported(tmp_path: Path) -> None:
    with pytest.raises(CertificateAuthorityError, match="create one with `meridian admin ca`"):
        CertificateAuthority.load(tmp_path)
    other_key, member_certificate = CertificateAuthority.create().files["ca.key"], AUTHORITY.issue("a").certificate
    for name, files, message in (
        ("damaged", AUTHORITY.files | {"ca.key": b"x"}, "cannot read the CA"),
        ("mixed", AUTHORITY.files | {"ca.key": other_key}, "is not the private key of"),
        ("member", AUTHORITY.files | {"ca.crt": member_certificate}, "is not the private key of"),
    ):
        create_directory_atomically(tmp_path / name, files)
        with pytest.raises(CertificateAuthorityError, match=message):
            CertificateAuthority.load(tmp_path / name)


def test_key_files_are_readable_only_by_their_owner(tmp_path: Path) -> None:
    create_directory_atomically(tmp_path / "made", {"a.key": b"1", "inner/b.key": b"2", "c.crt": b"3"})
    modes = {file.name: file.stat().st_mode & 0o777 for file in (tmp_path / "made").rglob("*")}
    assert modes.pop("c.crt") & 0o600 == 0o600
    assert modes == {"a.key": 0o600, "inner": 0o700, "b.key": 0o600}
    assert (tmp_path / "made").stat().st_mode & 0o777 == 0o700


def test_atomic_directory_creation_never_overwrites_or_leaves_files(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").write_text("mine")
    (tmp_path / "dangling").symlink_to("nowhere")
    for name in ("empty", "file", "dangling"):
        with pytest.raises(CertificateAuthorityError, match="already exists and will not be overwritten"):
            create_directory_atomically(tmp_path / name, {"ca.key": b"1"})
    with pytest.raises(OSError, match="too long"):
        create_directory_atomically(tmp_path / "new", {"a": b"1", "b" * 300: b"2"})
    assert {each.name for each in tmp_path.iterdir()} == {"empty", "file", "dangling"}
    assert (tmp_path / "file").read_text() == "mine"
