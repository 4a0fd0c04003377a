"""Tests for starting a node with TLS and for renewing its certificate."""

import json
import signal
import ssl
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from chaos.harness.node import NodeProcess
from node.config.addresses import split_address
from tests.support.certificates import make_certificate
from tests.support.cli import meridian
from tests.support.nodes import running_node
from tests.support.oci_client import push_image


def enable_tls(node: NodeProcess) -> None:
    node.configure({"listen.tls_certificate": "c.pem", "listen.tls_key": "k.pem"})


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    with running_node(tmp_path) as node:
        yield node


def served_certificate(node: NodeProcess) -> str:
    """Return the certificate that the registry presents to a new connection."""
    return ssl.get_server_certificate(split_address(node.address), timeout=60)


def renew(directory: Path) -> str:
    make_certificate(directory / "c.pem", directory / "k.pem")
    return (directory / "c.pem").read_text()


def test_reload_picks_up_a_renewed_certificate(node: NodeProcess, tmp_path: Path) -> None:
    first = renew(tmp_path)
    enable_tls(node)
    node.signal(signal.SIGHUP)
    node.wait_for("node_reloaded")
    node.wait_for("gateway_stopped", 2)
    assert served_certificate(node) == first
    second = renew(tmp_path)
    node.signal(signal.SIGHUP)
    node.wait_for("node_reloaded", 2)
    node.wait_for("gateway_stopped", 4)
    assert served_certificate(node) == second
    trust = ssl.create_default_context(cafile=str(tmp_path / "c.pem"))
    with httpx.Client(base_url=f"https://{node.address}", verify=trust, trust_env=False) as client:
        push_image(client, "v1")


@pytest.mark.slow
def test_reload_with_missing_certificate_changes_nothing(node: NodeProcess) -> None:
    before = set(node.pids()[1:])
    enable_tls(node)
    node.signal(signal.SIGHUP)
    assert "c.pem: No such file" in node.wait_for("reload_failed")["reason"]
    assert set(node.pids()[1:]) == before


@pytest.mark.slow
def test_node_does_not_start_with_missing_certificate(tmp_path: Path) -> None:
    result = meridian("serve", cwd=tmp_path, MERIDIAN_LISTEN_TLS_CERTIFICATE="c.pem", MERIDIAN_LISTEN_TLS_KEY="k.pem")
    assert result.returncode == 1
    assert f"{tmp_path / 'c.pem'}: No such file" in json.loads(result.stderr)["reason"]
    assert list(tmp_path.iterdir()) == []
