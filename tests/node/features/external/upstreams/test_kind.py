"""The validation of Upstream resources."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from node.features.external.upstreams import kinds
from tests.support.management import document, managed_node

HUB = {"url": "https://docker.io", "prefix": "hub"}


@pytest.mark.parametrize(
    ("specs", "reason"),
    [
        ([HUB, HUB], "would never be used"),
        ([HUB | {"default": True}, HUB | {"prefix": "other", "default": True}], "only one Upstream"),
        ([HUB | {"prefix": "meridian"}], "reserved"),
        ([HUB | {"prefix": "hub/"}], "prefix"),
        ([{"url": "https://docker.io"}], "prefix"),
        ([HUB | {"url": "https://docker.io/v2/library"}], "url"),
        ([HUB | {"url": "https://user:secret@docker.io"}], "no user name"),
        ([HUB | {"password": "secret"}], "username must be set"),
        ([{"prefix": "hub"}], "set url to cache a registry"),
        ([{"prefix": "", "hosts": ["docker.io"], "username": "a"}], "username needs url"),
        ([{"prefix": "", "hosts": ["docker.io"], "default": True}], "default needs url"),
    ],
)
async def test_invalid_upstream_is_refused(tmp_path: Path, specs: list[dict[str, Any]], reason: str) -> None:
    documents = [document("Upstream", f"u{number}", spec) for number, spec in enumerate(specs)]
    async with managed_node(tmp_path) as node:
        response = await node.try_apply(*documents)
    assert (response.status_code // 100, reason in response.text) == (4, True), response.text


async def test_upstream_without_a_url_waits_for_the_upgrade(tmp_path, monkeypatch):
    monkeypatch.setattr(kinds, "OUTSIDE_SERVICES_VERSION", 1000)
    async with managed_node(tmp_path) as node:
        response = await node.try_apply(document("Upstream", "air-gap", {"prefix": "", "hosts": ["docker.io"]}))
    assert "this value of url needs cluster version 1000" in response.text
