"""Tests for `meridian image show`."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from node.features.placement.replication.schemas import RegionPlacement
from node.features.reports.image import RequiredCopies, storage_reasons
from tests.support.management import document
from tests.support.security.images import index_of, python_image
from tests.support.security.node import ScanningNode
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

IMAGE = python_image(jinja="1.0")
COMPLETE = RegionPlacement(
    region="us",
    role="allowed",
    rules=(),
    priority=0,
    deadline_seconds=None,
    state="complete",
    missing_blobs=0,
    missing_bytes=0,
)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"region": "eu", "recorded_bytes": 10}, ["pushed here"]),
        ({"recorded_bytes": 98}, ["default_copies keeps 2 copies"]),
        ({"role": "required", "rules": ("releases",)}, ["ReplicationRule releases"]),
        ({"recorded_bytes": 2}, ["cached by a pull or an earlier transfer"]),
        ({"state": "incomplete", "missing_bytes": 98}, ["not required; a pull fetches it"]),
        ({"role": "denied", "rules": ("not-us",), "recorded_bytes": 100}, ["barred by ResidencyRule not-us"]),
        ({"state": "unreachable", "missing_bytes": 100}, []),
    ],
)
def test_reasons_for_storing_an_image(fields: dict[str, Any], expected: list[str]) -> None:
    assert storage_reasons(replace(COMPLETE, **fields), 100, "eu", RequiredCopies(2, "default_copies")) == expected


@pytest.mark.usefixtures("cheap_passwords")
async def test_reader_sees_a_blocked_index_and_nothing_of_other_projects(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = terminal.node
    await ScanningNode(node.admin).push("secret/app", IMAGE, "v1")
    index = await ScanningNode(node.admin).push("team/app", index_of(IMAGE), "v1")
    both = {"repositories": ["team/**", "secret/**"]}
    await node.admin.apply(
        document("AdmissionPolicy", "strict", {**both, "blocked_digests": [index]}),
        document("ReplicationRule", "releases", {**both, "regions": ["eu"]}),
        document("DurabilityRule", "two", {**both, "copies": 2, "wait_on_push": True}),
    )
    await terminal.log_in(await node.robot("ci", "reader", "team/**"))

    text = await terminal.run("image show team/app:v1")
    for expected in (index, "ago by", "pushed here", "ReplicationRule releases", "blocked", "strict"):
        assert expected in text
    assert max(map(len, text.splitlines())) <= 100

    with monkeypatch.context() as patch:
        patch.setattr("node.features.reports.queries.push_region", lambda *_: "us")
        assert "DurabilityRule two keeps 2 copies" in await terminal.run("image show team/app:v1")

    child = await terminal.json(f"image show team/app@{IMAGE.digest}")
    assert child["indexes"] == [index]
    assert "secret" not in str(child)
    assert "manifest.pulled" not in str(node.audited)
    for hidden in ("secret/app:v1", "secret/absent:v1", f"secret/app@{IMAGE.digest}"):
        assert "access denied" in await terminal.run(f"image show {hidden}", code=1)
