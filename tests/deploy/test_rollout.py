"""The chart's rollout checks, against imitated admin ports. test_kubernetes.py runs them against real members."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from deploy.helm.meridian.files import rollout

pytestmark = pytest.mark.e2e

Response = tuple[int, str]
NOT_READY = {"/livez": (200, "ok"), "/readyz": (503, "no leader")}


def member(voters: int, *reachable: str) -> dict[str, Response]:
    lines = [f"meridian_voters {voters}.0", 'meridian_peer_reachable{member="down-1"} 0.0']
    lines += [f'meridian_peer_reachable{{member="{name}"}} 1.0' for name in reachable]
    return {"/readyz": (200, ""), "/metrics": (200, "\n".join(lines))}


def serve(monkeypatch: pytest.MonkeyPatch, members: dict[str, dict[str, Response] | OSError]) -> None:
    def get(address: str, path: str) -> Response:
        responses = members[address]
        if isinstance(responses, OSError):
            raise responses
        return responses[path]

    monkeypatch.setattr(rollout, "get", get)


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ({"eu-1": member(3, "us-1", "ap-1")}, ""),
        ({"eu-1": member(3, "us-1")}, "restarting eu-1 would stop all writes"),
        ({"eu-1": member(3, "us-1", "learner-1")}, "only 1 of 3 voters"),
        ({"eu-1": member(5, "us-1", "us-2", "ap-1")}, ""),
        ({"eu-1": member(5, "us-1", "us-2")}, "only 2 of 5 voters"),
        ({"eu-1": member(1)}, ""),
        ({"eu-1": NOT_READY}, ""),
        ({"eu-1": socket.gaierror(socket.EAI_NONAME, "unknown name")}, ""),
        ({"eu-1": socket.gaierror(socket.EAI_AGAIN, "no response")}, "cannot query eu-1"),
        ({"eu-1": TimeoutError()}, "cannot query eu-1"),
        ({"eu-2": ConnectionRefusedError(), "eu-1": member(3, "us-1")}, ""),
        ({"eu-2": member(3, "us-1"), "eu-1": ConnectionRefusedError()}, "restarting eu-2"),
    ],
)
def test_upgrade_is_allowed_only_if_no_restart_loses_the_quorum(
    monkeypatch: pytest.MonkeyPatch, members: dict[str, dict[str, Response] | OSError], reason: str
) -> None:
    serve(monkeypatch, members)
    result = rollout.check_quorum({name: name for name in members}, ["learner-1"])
    assert reason in result
    assert bool(result) == bool(reason)


def test_only_a_new_revision_needs_a_quorum_to_start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    record = tmp_path / "joined-revision"
    serve(monkeypatch, {"connected": member(3), "partitioned": NOT_READY})
    assert rollout.check_started("partitioned", "first", record) == "no leader"
    assert rollout.check_started("connected", "first", record) == ""
    assert rollout.check_started("partitioned", "first", record) == ""
    assert rollout.check_started("partitioned", "second", record) == "no leader"
