"""Tests that a login in the middle of a request does not replace the actor of that request."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_INDEX, build_index
from tests.support.access import advance_wall_clock, headers_of, secured_node


async def test_push_keeps_its_actor_if_the_key_must_be_verified_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with secured_node(tmp_path) as node:
        headers = headers_of(await node.robot("ci", "writer")) | {"content-type": IMAGE_INDEX}

        async def body() -> AsyncIterator[bytes]:
            advance_wall_clock(monkeypatch, 3600)  # The cached login expires.
            yield build_index([])

        response = await node.client.put("/v2/team/app/manifests/v1", headers=headers, content=body())
        assert response.status_code == 201

        events = await node.admin.client.get("/events", params={"types": "tag.set"})
        assert [event["actor"] for event in events.json()["items"]] == ["robot:ci"]
