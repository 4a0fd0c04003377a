"""Fixtures for the tests of the OpenID Connect client."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from node.auth.providers.oidc import OidcClient
from node.config.schema import Config, OutboundConfig
from tests.support.identity.issuer import FakeIssuer, running_issuer


@pytest.fixture
def issuer() -> Iterator[FakeIssuer]:
    with running_issuer() as running:
        yield running


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> OidcClient:
    """A client whose waiting periods do not end unless a test shortens them."""
    monkeypatch.setattr("node.auth.providers.breaker.TIMEOUT_SECONDS", 60)
    monkeypatch.setattr("node.auth.providers.breaker.RETRY_SECONDS", 3600)
    return OidcClient(Config(outbound=OutboundConfig(allowed_networks=("127.0.0.1",))))
