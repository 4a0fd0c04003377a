"""Nothing resets a cluster setting by accident, and a change of one section leaves the others alone."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from chaos.harness.images import digest_of
from consensus.model.projects import NO_PROJECT
from consensus.state.read.resources import mod_index_for
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.features.content.history.trimming import history_policy
from node.features.operations.members.diagnosis import check_cluster_settings
from node.features.placement.settings.api import MemberSettings, get_cluster_settings
from node.features.security.scanning.settings import SETTINGS_KINDS
from node.schemas.api import ApiRequest
from tests.support.console.client import Browser
from tests.support.management import managed_node
from tests.support.security.images import python_image
from tests.support.security.node import ScanningNode

PATH = "/resources/ClusterSettings/default"
WEEK = 7 * 86400


def document(**spec: object) -> dict[str, Any]:
    return {"kind": "ClusterSettings", "name": "default", "spec": spec}


async def test_only_null_resets_a_setting(tmp_path: Path) -> None:
    spec = {"gc_grace": "7d", "history": {"rollback_window": "30d", "max_events": 5000}}
    async with managed_node(tmp_path) as node:
        await node.apply(document(**spec))
        for response in (
            await node.try_apply(document(scan={"store_sbom": False})),
            await node.try_apply(document(gc_grace="7d", history={"max_events": 5000}), dry_run=True),
            await node.client.put(PATH, json={"spec": {"history": {}}}),
            await node.client.delete(PATH),
        ):
            assert response.status_code == 400
            assert "history.rollback_window" in response.text
        assert "unknown field" in (await node.try_apply(document(**spec, histroy=None))).text

        await node.apply(document(**spec), owner="git")
        pruned = await node.apply({"kind": "User", "name": "ada", "spec": {}}, owner="git", prune=True)
        assert "is not pruned" in pruned["warnings"][0]
        assert (await node.get(PATH))["spec"] == spec

        await node.apply(document(gc_grace=None, history={"rollback_window": None, "max_events": 5000}))
        assert (await node.get(PATH))["spec"] == {"history": {"max_events": 5000}}
        await node.apply(document(history=None))
        (await node.client.delete(PATH)).raise_for_status()


async def test_one_of_two_concurrent_snippets_is_refused(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        snippets = (document(upgrade={"hold": True}), document(scan={"store_sbom": False}))
        responses = await asyncio.gather(*map(node.try_apply, snippets))
        assert sorted(response.status_code for response in responses) == [200, 400]


async def test_form_resets_only_the_fields_that_were_cleared(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        await node.apply(document(gc_grace="7d", history={"rollback_window": "30d", "max_events": 5000}))
        browser = Browser(node, "http://localhost")
        editor = await browser.get("/ui/settings/ClusterSettings/resources/default")
        await browser.submit(editor, "Preview", apply="yes", **{"spec.gc_grace": "", "spec.history.max_events": ""})
        assert (await node.get(PATH))["spec"] == {"history": {"rollback_window": "30d"}}


async def test_a_section_keeps_its_version_while_others_change(tmp_path: Path) -> None:
    def versions(txn: ReadTxn) -> dict[str, int]:
        return {"scan": mod_index_for(txn, SETTINGS_KINDS, NO_PROJECT), "history": history_policy(txn)[1]}

    sections = {"scan": {"timeout": "1m"}, "history": {"max_events": 5000}, "upgrade": {"hold": True}}
    async with managed_node(tmp_path) as node:
        for name, fields in (*sections.items(), ("scan", None)):
            before = await node.services.read(versions)
            await node.change_settings(**{name: fields})
            after = await node.services.read(versions)
            assert {section for section in after if after[section] != before[section]} == {name} - {"upgrade"}


async def test_differing_keys_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with managed_node(tmp_path) as node:
        other = MemberSettings("us-1", "us", {"audit.otlp_endpoint": "another"})
        monkeypatch.setattr(node.services.cluster, "call_others", AsyncMock(return_value=[other]))
        (differing,) = check_cluster_settings(await get_cluster_settings.handler(node.services, ApiRequest()))
        assert "audit.otlp_endpoint" in differing.problem


async def test_too_many_copies_and_a_short_grace_period_get_warnings(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        for dry_run in (True, False):
            result = await node.apply(document(default_copies=3, gc_grace="5s"), dry_run=dry_run)
            copies_warning, grace_warning = result["warnings"]
            assert "default_copies is 3, but the cluster has only 1 store" in copies_warning
            assert "gc_grace is only 5s" in grace_warning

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
        await node.node.commit_pending()
        assert await removed(3600) == {"blob": 1}
        assert await removed(2 * WEEK) == await removed(0) == {}

        await node.apply(document(gc_grace="0s"))
        wall_ms = clock.wall_ms
        monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms() + 3 * WEEK * 1000)
        assert await removed(WEEK) == {"blob": 1, "deleted manifest": 1}
