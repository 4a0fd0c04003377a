"""The conditions under which a halted member rejoins by itself."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from consensus.errors import HaltKind
from consensus.system import clock
from node.config.schema import ClusterConfig, Config, NodeConfig
from node.features.operations.members import rejoin
from node.features.operations.members.moves import Location
from node.runtime.alarm import raise_alarm
from tests.support.access import advance_wall_clock

HOUR = 3600.0
SILENT = [Location("eu", "eu", reaches_quorum=True, is_at_old_address=False)]
NO_QUORUM = [Location("eu", "eu", reaches_quorum=False, is_at_old_address=False)]
SEEN_BY_ONE = [*SILENT, Location("ap", "ap", reaches_quorum=False, is_at_old_address=True)]

Replies = Callable[[float], list[Location]]


class _Timeout(Exception):
    pass


async def seconds_until_rejoin(monkeypatch: pytest.MonkeyPatch, data_dir: Path, replies: Replies) -> float | None:
    """Run the controller with a stepped clock, for at most an hour."""
    seconds = 0.0
    signalled = []

    async def sleep(pause_seconds: float) -> None:
        nonlocal seconds
        seconds += 20 * pause_seconds
        if seconds > HOUR:
            raise _Timeout

    async def ask_for_location(*_: object) -> list[Location]:
        return replies(seconds)

    monkeypatch.setattr(rejoin, "asyncio", SimpleNamespace(sleep=sleep, to_thread=asyncio.to_thread))
    monkeypatch.setattr(rejoin, "clock", SimpleNamespace(monotonic=lambda: seconds, wall_ms=clock.wall_ms))
    monkeypatch.setattr(rejoin, "ask_for_location", ask_for_location)
    monkeypatch.setattr(os, "kill", lambda *_: signalled.append(seconds))
    config = Config(node=NodeConfig(data_dir=str(data_dir)), cluster=ClusterConfig(members=("node-1=a:1/2",)))
    context: Any = SimpleNamespace(config=config, cluster=None)
    with suppress(_Timeout):
        await rejoin.rejoin_after_rollback(context)
    return signalled[0] if signalled else None


@pytest.mark.parametrize(
    ("kind", "replies", "expected_seconds"),
    [
        ("rolled_back", lambda _: SILENT, 120),
        ("copied", lambda _: SILENT, 660),
        ("copied", lambda seconds: SEEN_BY_ONE if seconds == 600 else SILENT, 1260),
        ("copied", lambda seconds: [] if seconds == 600 else SILENT, 1260),
        ("rolled_back", lambda _: SEEN_BY_ONE, None),
        ("rolled_back", lambda _: NO_QUORUM, None),
        *((kind, lambda _: SILENT, None) for kind in ("diverged", "state_mismatch", "removed", "damaged")),
    ],
)
async def test_time_of_the_rejoin(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: HaltKind, replies: Replies, expected_seconds: float | None
) -> None:
    raise_alarm(tmp_path, kind, "a test")
    assert await seconds_until_rejoin(monkeypatch, tmp_path, replies) == expected_seconds


async def test_second_rejoin_within_a_day_needs_an_operator(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "previous/earlier").mkdir(parents=True)
    raise_alarm(tmp_path / "previous/earlier", "rolled_back", "a test")
    raise_alarm(tmp_path, "rolled_back", "a test")
    assert await seconds_until_rejoin(monkeypatch, tmp_path, lambda _: SILENT) is None

    advance_wall_clock(monkeypatch, 25 * HOUR)
    assert await seconds_until_rejoin(monkeypatch, tmp_path, lambda _: SILENT)
