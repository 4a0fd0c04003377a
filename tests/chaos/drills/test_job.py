"""The scenarios and the certificates that a gateway's runner accepts."""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from chaos.drills.job import members_context
from chaos.drills.spec import built_in_files, load_drill
from node.features.operations.drills.start import SCENARIOS
from node.pki.ca import CertificateAuthority
from node.pki.tls import tls_context


def test_api_offers_exactly_the_built_in_live_drills() -> None:
    drills = map(load_drill, built_in_files().values())
    assert SCENARIOS.keys() == {drill.name for drill in drills if not (drill.is_destructive or drill.needs_lab)}


def handshake(client_context: ssl.SSLContext, server_context: ssl.SSLContext) -> None:
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname="10.0.0.1")
    for side in (client, server_context.wrap_bio(to_server, to_client, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def test_runner_trusts_a_member_under_any_name_but_no_other_certificate_of_its_ca(tmp_path: Path) -> None:
    authority = CertificateAuthority.create("")
    servers = {}
    certificates = {}
    for name in ("member", "other"):
        files = authority.issue(name, 1).files
        (tmp_path / name).write_bytes(files["node.crt"] + files["ca.crt"] + files["node.key"])
        servers[name] = tls_context(tmp_path / name, tmp_path / name)
        certificates[name] = files["node.crt"].decode()

    context = members_context(certificates["member"])
    handshake(context, servers["member"])
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(context, servers["other"])
