"""The validation of a member's certificate files, their reloading, and the decision to renew them."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from node.config.schema import ClusterConfig, Config, ListenConfig, NodeConfig
from node.features.operations.enrollment.renewal import needs_renewal
from node.metadata.engines import read_credentials, watch_credentials
from node.pki import ca
from node.pki.ca import CertificateAuthority
from node.pki.certificates import utc_now
from node.pki.credentials import (
    MEMBER_FILE,
    TRUSTED_FILE,
    check_credentials,
    read_certificate,
    store_file,
)
from node.pki.peer_tls import client_context, server_context
from node.pki.tls import load_tls_context

AUTHORITY = CertificateAuthority.create()
SUCCESSOR = CertificateAuthority.create(AUTHORITY.cluster_id)


def install(directory: Path, files: dict[str, bytes]) -> Config:
    for name, content in files.items():
        (directory / "new").write_bytes(content)
        (directory / "new").rename(directory / name)
    certificate, key = directory / "node.crt", directory / "node.key"
    store_file(directory / "data", TRUSTED_FILE, (directory / "ca.crt").read_bytes())
    store_file(directory / "data", MEMBER_FILE, certificate.read_bytes() + key.read_bytes())
    return Config(
        node=NodeConfig(name="eu", data_dir=str(directory / "data")),
        listen=ListenConfig(tls_certificate=str(certificate), tls_key=str(key)),
        cluster=ClusterConfig(id=AUTHORITY.cluster_id, members=("eu=a:1",)),
    )


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        (AUTHORITY.issue("eu", days=0).files, "expired on"),
        (AUTHORITY.issue("eu", not_before=utc_now() + timedelta(days=1)).files, "not valid until"),
        (AUTHORITY.issue("us").files, "is for CN=us,"),
        (CertificateAuthority.create().issue("eu").files, f"needs CN=eu,O={AUTHORITY.cluster_id}"),
        ({"node.key": AUTHORITY.issue("eu").key}, "the key does not belong to the certificate"),
        ({"ca.crt": SUCCESSOR.files["ca.crt"]}, "not signed by a CA that this node trusts"),
        ({"node.crt": b"garbage"}, "not valid PEM"),
    ],
    ids=lambda value: value[:10] if isinstance(value, str) else "",
)
def test_unusable_files_are_reported_and_never_adopted(files: dict[str, bytes], problem: str, tmp_path: Path) -> None:
    config = install(tmp_path, AUTHORITY.issue("eu").files)
    assert check_credentials(config) == []
    raft = watch_credentials(config, read_credentials(config))
    sources: list[Callable[[], object]] = [raft, server_context(config), client_context(config)]
    before = [source() for source in sources]
    install(tmp_path, files)
    (message,) = check_credentials(config)
    assert problem in message
    assert [source() for source in sources] == before
    install(tmp_path, SUCCESSOR.issue("eu").files)
    assert all(source() != old for source, old in zip(sources, before, strict=True))


def test_registry_certificate_is_reloaded_once_both_files_are_replaced(tmp_path: Path) -> None:
    tls, new = load_tls_context(install(tmp_path, AUTHORITY.issue("eu").files).listen), AUTHORITY.issue("eu")
    assert tls
    first = tls()
    install(tmp_path, {"node.crt": new.certificate})
    assert tls() is first
    install(tmp_path, {"node.key": new.key})
    assert tls() is tls() is not first


@pytest.mark.parametrize(("days", "is_due"), [(730, False), (46, False), (44, True), (0, True)])
def test_renewal_is_due_before_expiry_or_when_another_ca_signs(days: int, is_due: bool, tmp_path: Path) -> None:
    own = read_certificate(install(tmp_path, AUTHORITY.issue("eu", days).files))
    assert needs_renewal(own, AUTHORITY.certificate) is is_due
    assert needs_renewal(own, SUCCESSOR.certificate)


def test_certificate_that_expires_with_its_ca_is_not_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ca, "CA_VALIDITY_DAYS", 10)
    authority = CertificateAuthority.create()
    assert not needs_renewal(read_certificate(install(tmp_path, authority.issue("eu").files)), authority.certificate)
