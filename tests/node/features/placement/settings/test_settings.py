"""The cluster takes the safest values from its members' files once, and nothing lowers them by accident."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from chaos.harness.images import digest_of
from consensus.system import clock
from node.cluster.client import UnreachableMember
from node.cluster.settings import SettingValues, current_settings
from node.config.schema import Config, GcConfig
from node.features.operations.members.diagnosis import check_cluster_settings
from node.features.placement.gc.controller import _agreed_grace_seconds
from node.features.placement.settings.api import MemberSettings, get_cluster_settings
from node.features.placement.settings.controller import log_ignored_keys, record_initial_settings
from node.schemas.api import ApiRequest
from tests.support.gateway.controllers import controller_context, in_background
from tests.support.management import ManagedNode, managed_node
from tests.support.security.images import python_image
from tests.support.security.node import ScanningNode
from tests.support.waiting import until

WEEK = 7 * 86400


def document(**spec: float) -> dict[str, Any]:
    return {"kind": "ClusterSettings", "name": "default", "spec": spec}


def seen_by_another_leader(node: ManagedNode) -> SettingValues:
    config = Config(gc=GcConfig(grace_seconds=1))
    return node.services.state.read_local(lambda txn: current_settings(config, txn))


@pytest.mark.parametrize(("other_seconds", "expected_seconds"), [(WEEK, WEEK), (5, 60), (0, 0)])
async def test_safest_values_are_recorded_once_all_members_respond(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other_seconds: int, expected_seconds: int
) -> None:
    async with managed_node(tmp_path, gc={"grace_seconds": 60}) as node:
        context = controller_context(node)
        others = AsyncMock(return_value=[UnreachableMember("us-1", "us", "HTTP status 404")])
        monkeypatch.setattr(context.cluster, "call_others", others)
        async with in_background(record_initial_settings(context)) as recorder:
            await until(lambda: others.call_count > 1)
            assert await _agreed_grace_seconds(context) == 0
            others.return_value = [MemberSettings("us-1", "us", SettingValues(3, other_seconds), {})]
            assert await _agreed_grace_seconds(context) == expected_seconds
            await recorder

        others.return_value = []
        await record_initial_settings(context)
        await node.apply({"kind": "UpgradePolicy", "name": "default", "spec": {}}, prune=True)
        assert seen_by_another_leader(node) == SettingValues(3, expected_seconds)


@pytest.mark.parametrize("spec", [{"gc_grace": f"{WEEK}s"}, {"gc_grace": "0s"}, {"default_copies": 3}])
async def test_only_an_explicit_value_lowers_a_setting(tmp_path: Path, spec: dict[str, int]) -> None:
    unrelated = {"kind": "UpgradePolicy", "name": "default", "spec": {}}
    async with managed_node(tmp_path) as node:
        await record_initial_settings(controller_context(node))
        await node.apply(document(**spec))
        for response in (
            await node.try_apply(unrelated, prune=True),
            await node.try_apply(document()),
            await node.client.delete("/resources/ClusterSettings/default"),
        ):
            assert response.is_client_error
            assert "keeps less data" in response.text
        assert (await node.get("/cluster/settings"))["effective"].items() >= spec.items()

        await node.apply(document(default_copies=1, gc_grace="1m"))
        assert seen_by_another_leader(node) == SettingValues(1, 60)
        await node.apply(unrelated, prune=True)
        assert seen_by_another_leader(node) == SettingValues(2, 86400)


async def test_ignored_and_differing_keys_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with managed_node(tmp_path, gc={"grace_seconds": WEEK}) as node:
        context = controller_context(node)
        other = MemberSettings("us-1", "us", SettingValues.from_config(Config()), {"audit.otlp_endpoint": "another"})
        monkeypatch.setattr(context.cluster, "call_others", AsyncMock(return_value=[other]))
        await record_initial_settings(context)
        async with in_background(log_ignored_keys(context)):
            await node.apply(document(gc_grace="1m"))
            await until(lambda: "setting_ignored" in caplog.messages)

        ignored, differing = check_cluster_settings(await get_cluster_settings.handler(node.services, ApiRequest()))
        assert ignored.problem == "gc.grace_seconds (604800) has no effect on eu-1, and the cluster uses 60"
        assert "audit.otlp_endpoint" in differing.problem


async def test_too_many_copies_and_a_short_grace_period_get_warnings(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        for dry_run in (True, False):
            result = await node.apply(document(default_copies=2, gc_grace="5s"), dry_run=dry_run)
            copies_warning, grace_warning = result["warnings"]
            assert "default_copies is 2, but the cluster has only 1 known region," in copies_warning
            assert "gc_grace_seconds is only 5.0 s" in grace_warning

        for seconds in (0, 3600):
            result = await node.apply(document(default_copies=1, gc_grace=f"{seconds}s"))
            assert result["warnings"] == []


async def test_a_preview_shows_what_a_shorter_grace_period_deletes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with managed_node(tmp_path) as node:

        async def removed(seconds: int) -> dict[str, int]:
            impact = (await node.apply(document(gc_grace=f"{seconds}s"), dry_run=True))["impact"]
            assert impact["needs_confirmation"] == bool(impact["consequences"])
            return {consequence["unit"]: consequence["count"] for consequence in impact["consequences"]}

        image = python_image(flask="1.0")
        await node.apply(document(gc_grace=f"{WEEK}s"))
        await ScanningNode(node).push("app", image, "v1")
        await node.node.client.delete(f"/v2/app/manifests/{image.digest}")
        assert await removed(3600) == {}

        await node.node.client.post("/v2/app/blobs/uploads/", params={"digest": digest_of(b"layer")}, content=b"layer")
        assert await removed(3600) == {"blob": 1}
        assert await removed(2 * WEEK) == await removed(0) == {}

        await node.apply(document(gc_grace="0s"))
        wall_ms = clock.wall_ms
        monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms() + 3 * WEEK * 1000)
        assert await removed(WEEK) == {"blob": 1, "deleted manifest": 1}
