"""The renewal of etcd's tokens. tests/etcd/test_tokens.py runs it against a real etcd."""

from __future__ import annotations

import asyncio
import base64
import json
from unittest.mock import AsyncMock

import pytest

from consensus.etcd import login
from consensus.etcd.login import MAX_LOGINS, Login, TokenRefused
from tests.support.waiting import until


class SteppedClock:
    seconds = 0.0

    def monotonic(self) -> float:
        return self.seconds

    def wall_ms(self) -> int:
        return int(self.seconds * 1000)


def jwt(expires_at: int) -> str:
    claims = base64.urlsafe_b64encode(json.dumps({"exp": expires_at}).encode()).rstrip(b"=")
    return f"header.{claims.decode()}.signature"


async def echo(token: str) -> str:
    return token


@pytest.mark.parametrize(
    ("token", "seconds", "logins"), [(jwt(300), 149, 0), (jwt(300), 151, 1), ("simple.12", 999, 0), (jwt(-5), 999, 0)]
)
async def test_jwt_is_replaced_after_half_of_its_life_and_no_request_waits(
    monkeypatch: pytest.MonkeyPatch, token: str, seconds: int, logins: int
) -> None:
    clock = SteppedClock()
    monkeypatch.setattr(login, "clock", clock)
    authenticate = AsyncMock(return_value="new")
    session = Login(authenticate)
    session.use(token)

    clock.seconds = seconds
    assert [await session.send(echo), await session.send(echo)] == [token, token]
    await asyncio.sleep(0)
    assert authenticate.await_count == logins
    assert session.token == ("new" if logins else token)


async def test_login_continues_if_its_request_is_cancelled() -> None:
    tokens = asyncio.Queue[str]()
    session = Login(tokens.get)
    refused = AsyncMock(side_effect=TokenRefused("expired"))
    request = asyncio.create_task(session.send(refused))
    await until(lambda: refused.await_count)
    request.cancel()
    await asyncio.wait([request])

    tokens.put_nowait("new")
    await until(lambda: session.token == "new")


async def test_logins_for_one_request_are_limited() -> None:
    authenticate = AsyncMock(return_value="token")
    with pytest.raises(TokenRefused):
        await Login(authenticate).send(AsyncMock(side_effect=TokenRefused("expired")))
    assert authenticate.await_count == MAX_LOGINS
