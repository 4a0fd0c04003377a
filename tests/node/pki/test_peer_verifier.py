"""Verification of peer certificates in mutual TLS."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Any

import pytest

from consensus.model.members import Membership
from node.config.schema import ClusterConfig, Config, NodeConfig
from node.pki.ca import CertificateAuthority
from node.pki.peer_tls import PeerVerifier, client_context, server_context
from tests.support.credentials import store_certificate
from tests.support.membership.member_certificates import CLUSTER_ID

MEMBERS = ("eu=127.0.0.1:1", "us=127.0.0.1:2")


def certificate(*names: tuple[str, str]) -> dict[str, Any]:
    return {"subject": tuple((name,) for name in names), "notBefore": "Jan  1 00:01:40 1970 GMT"}


CN, ON = "commonName", "organizationName"


@pytest.mark.parametrize(
    ("names", "accepted"),
    [
        ([(CN, "us"), (ON, CLUSTER_ID)], True),
        ([(ON, CLUSTER_ID), (CN, "us")], True),
        ([(CN, "eu"), (ON, CLUSTER_ID)], False),
        ([(CN, "ap"), (ON, CLUSTER_ID)], False),
        ([(CN, "us"), (ON, "d" * 32)], False),
        ([(CN, "us")], False),
        ([(ON, CLUSTER_ID)], False),
        ([(CN, "us"), (CN, "us"), (ON, CLUSTER_ID)], False),
        ([(CN, "us"), (ON, CLUSTER_ID), (ON, "d" * 32)], False),
        ([(CN, "us\0"), (ON, CLUSTER_ID)], False),
        ([], False),
    ],
)
def test_only_other_members_of_the_cluster_are_accepted(names: list[tuple[str, str]], accepted: bool) -> None:
    verify = PeerVerifier(CLUSTER_ID, {"us"}, lambda *_: False)
    assert verify(certificate(*names)) is accepted


def test_peer_without_a_certificate_is_rejected() -> None:
    assert not PeerVerifier(CLUSTER_ID, {"us"}, lambda *_: False)({})


@pytest.mark.parametrize(("revoked", "accepted"), [(100, True), (101, False)])
def test_certificate_from_before_a_revocation_is_rejected(revoked: int, accepted: bool) -> None:
    verify = PeerVerifier(CLUSTER_ID, {"us"}, Membership("", 1, (), revoked={"us": revoked}).is_revoked)
    assert verify(certificate((CN, "us"), (ON, CLUSTER_ID))) is accepted


def test_both_sides_verify_certificates_and_require_tls_1_2(tmp_path: Path) -> None:
    store_certificate(tmp_path, CertificateAuthority.create(CLUSTER_ID).issue("eu"))
    config = Config(node=NodeConfig(data_dir=str(tmp_path)), cluster=ClusterConfig(id=CLUSTER_ID, members=MEMBERS))
    server, client = server_context(config)(), client_context(config)()
    assert (server.verify_mode, client.verify_mode) == (ssl.CERT_OPTIONAL, ssl.CERT_REQUIRED)
    assert server.minimum_version is client.minimum_version is ssl.TLSVersion.TLSv1_2
    assert client.check_hostname
