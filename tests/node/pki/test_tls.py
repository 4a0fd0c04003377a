"""Loading the TLS certificate and key of the registry listener."""

import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from node.config.schema import ListenConfig
from node.pki.tls import TlsConfigError, load_tls_context, tls_context
from tests.support.certificates import make_certificate


@pytest.fixture
def files(tmp_path: Path) -> tuple[Path, Path]:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    make_certificate(certificate, key)
    return certificate, key


def test_tls_context_is_created_only_if_configured(files: tuple[Path, Path]) -> None:
    assert load_tls_context(ListenConfig()) is None
    context = load_tls_context(ListenConfig(tls_certificate=str(files[0]), tls_key=str(files[1])))
    assert context
    assert context().minimum_version == ssl.TLSVersion.TLSv1_2


@pytest.mark.parametrize("missing", [0, 1])
def test_error_names_the_missing_file(missing: int, files: tuple[Path, Path]) -> None:
    files[missing].unlink()
    with pytest.raises(TlsConfigError, match=f"{files[missing]}: No such file"):
        tls_context(*files)


def test_key_of_another_certificate_is_rejected(files: tuple[Path, Path], tmp_path: Path) -> None:
    make_certificate(tmp_path / "other.pem", files[1])
    with pytest.raises(TlsConfigError, match=f"{files[0]} with tls_key {files[1]}: key values mismatch"):
        tls_context(*files)


def test_invalid_certificate_file_is_rejected(files: tuple[Path, Path]) -> None:
    files[0].write_text("junk")
    with pytest.raises(TlsConfigError, match=str(files[0])):
        tls_context(*files)


def test_encrypted_key_is_rejected_without_a_prompt(files: tuple[Path, Path]) -> None:
    locked = files[1].with_name("locked.pem")
    key = load_pem_private_key(files[1].read_bytes(), None)
    locked.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")))
    with pytest.raises(TlsConfigError, match="encrypted"):
        tls_context(files[0], locked)
