"""The commands that create a cluster on a stopped node."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.ports import free_addresses, free_ports
from node.config.loader import load
from node.pki.ca import CertificateAuthority
from node.pki.credentials import check_credentials, read_certificate
from tests.support.cli import fails, meridian, read_files, succeeds

CREATE = ("cluster", "create", "--no-start")


def configure(directory: Path, keys: str = "") -> Path:
    raft, peer_api = free_addresses(2)
    path = directory / "meridian.toml"
    cluster = f'[supervisor]\ncreate_wait_seconds = 0\n[cluster]\naddress = "127.0.0.1"\n{keys}'
    path.write_text(f'[listen]\nraft = "{raft}"\npeer_api = "{peer_api}"\n{cluster}')
    return path


def test_create_uses_an_own_ca_leaves_the_file_alone_and_can_be_repeated(tmp_path: Path) -> None:
    assert "has no [cluster] section" in fails(tmp_path, 2, *CREATE)
    path = configure(tmp_path)
    text = path.read_text()
    authority = CertificateAuthority.create()
    for name, content in authority.files.items():
        (tmp_path / name).write_bytes(content)

    assert "no administrator yet" in succeeds(tmp_path, *CREATE, "--ca-dir", ".")
    config = load(path, {})
    assert (config.cluster.id, read_certificate(config).issuer) == (authority.cluster_id, authority.certificate)
    assert check_credentials(config) == []

    files = read_files(tmp_path / "data/tls")
    succeeds(tmp_path, *CREATE)
    assert (path.read_text(), read_files(tmp_path / "data/tls")) == (text, files)


def test_create_is_refused_while_another_node_is_down(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    path = configure(tmp_path, f'join = ["127.0.0.1:{port}"]')
    assert f"127.0.0.1:{port}: connection refused" in fails(tmp_path, 1, *CREATE)
    assert not load(path, {}).cluster.members


@pytest.mark.slow
def test_config_check_reports_loopback_listeners_and_a_missing_certificate(tmp_path: Path) -> None:
    configure(tmp_path)
    succeeds(tmp_path, *CREATE)
    (tmp_path / "data/tls/member.pem").unlink()
    message = fails(tmp_path, 2, "config", "check", MERIDIAN_CLUSTER_ADDRESS="192.0.2.1")
    assert "listen.raft is the loopback address" in message
    assert "listen.peer_api is the loopback address" in message
    assert "member.pem: No such file or directory" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "cluster create",
        "cluster token",
        "cluster join",
        "node replace",
        "cluster rotate-ca",
    ],
)
def test_help_includes_an_example(command: str, tmp_path: Path) -> None:
    result = meridian(*command.split(), "--help", cwd=tmp_path)
    assert "Example" in result.stdout
    assert f"meridian {command}" in result.stdout
