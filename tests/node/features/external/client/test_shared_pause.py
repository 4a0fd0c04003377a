"""A 429 from another registry pauses all the requests of a session."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from consensus.system import clock
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.client.spec import RemoteRegistry
from tests.support.virtual_time import START_SECONDS, on_virtual_time

MANIFEST = "/v2/app/manifests/v1"
BLOB = "/v2/app/blobs/sha256:00"


class LimitingRegistry:
    """Refuses all requests until the second `until`, and records the second of each."""

    def __init__(self, until: float, retry_after: str = "") -> None:
        self.seconds: list[float] = []
        self._until = until
        self._headers = {"Retry-After": retry_after} if retry_after else {}
        http = Mock(request=self._respond)
        self._session = RegistrySession(http, RemoteRegistry(url="https://registry.test"), rate_limit_seconds=20)

    async def status(self, path: str = MANIFEST, *, at: float = 0.0) -> int:
        await asyncio.sleep(START_SECONDS + at - clock.monotonic())
        response = await self._session._send("GET", self._session.url.with_path(path), {}, None)
        return response.status

    async def _respond(self, *_: object, **__: object) -> Mock:
        self.seconds.append(clock.monotonic() - START_SECONDS)
        await asyncio.sleep(0)
        status = 429 if self.seconds[-1] < self._until else 200
        return Mock(status=status, headers=self._headers, request_info=Mock(headers={}))


@on_virtual_time
async def test_requests_are_held_until_a_short_pause_has_ended() -> None:
    registry = LimitingRegistry(until=10, retry_after="10")
    assert await asyncio.gather(*(registry.status(at=second) for second in (0, 1, 9))) == [200, 200, 200]
    assert registry.seconds == [0, 10, 10, 10]


@on_virtual_time
async def test_a_long_pause_refuses_manifests_without_a_request_and_holds_blobs() -> None:
    registry = LimitingRegistry(until=60, retry_after="60")
    with pytest.raises(RemoteError, match="returned 429"):
        await registry.status()
    with pytest.raises(RemoteError, match="another 45 s") as refusal:
        await registry.status(at=15)
    assert (refusal.value.status, refusal.value.retry_seconds) == (429, 45)

    statuses = await asyncio.gather(registry.status(BLOB, at=16), registry.status(at=41))
    assert list(statuses) == [200, 200]
    assert registry.seconds == [0, 60, 60]


@on_virtual_time
async def test_without_retry_after_the_pause_grows_and_is_shared() -> None:
    registry = LimitingRegistry(until=100)
    with pytest.raises(RemoteError, match="returned 429"):
        await registry.status()
    requests = len(registry.seconds)
    assert 5 <= requests <= 11

    later = asyncio.create_task(registry.status(at=registry.seconds[-1]))
    await asyncio.sleep(3.9)
    assert len(registry.seconds) == requests
    with pytest.raises(RemoteError, match="returned 429"):
        await later
