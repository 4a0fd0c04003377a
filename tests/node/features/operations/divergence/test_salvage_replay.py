"""Replays between two nodes that began as copies of one data directory."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
from starlette.responses import Response

from chaos.harness.images import digest_of
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.commands.scans import Notice, RecordNotices
from node.api.management.app import with_management
from node.api.peer.salvage import SALVAGE_HEADER, with_salvage
from node.features.loaded import KIND_CATALOG
from node.features.operations.divergence.salvage import Salvage
from tests.support.management import Json, ManagedNode, document, managed_node
from tests.support.security.images import Pushable, python_image
from tests.support.security.node import ScanningNode
from tests.support.security.withdrawals import SOURCE_SPEC, record_withdrawal

pytestmark = pytest.mark.slow

IMAGE = python_image(flask="1.0")
APP = RepositoryName("team/app")
TEXTS = "/repository-descriptions/team/app"


class Histories(NamedTuple):
    halted: ManagedNode
    cluster: ManagedNode

    async def replay(self, **options: bool) -> dict[str, str]:
        app = with_salvage(Response(status_code=403), with_management(self.cluster.node.app, self.cluster.socket_app))
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://eu", headers={SALVAGE_HEADER: "1"}) as http:
            with self.halted.node.state_reader.snapshot() as txn:
                salvage = Salvage(txn, self.halted.node.blobs, http, kinds=KIND_CATALOG, replay=True, **options)
                writes = await salvage.run()
        return {write.name: write.status for write in writes}


@pytest.fixture
async def histories(tmp_path: Path) -> AsyncIterator[Histories]:
    async with managed_node(tmp_path / "halted") as node:
        await ScanningNode(node).push("team/app", IMAGE, "v1")
        await node.apply(document("Robot", "ci"))
    shutil.copytree(tmp_path / "halted", tmp_path / "cluster")
    async with managed_node(tmp_path / "halted") as halted, managed_node(tmp_path / "cluster") as cluster:
        yield Histories(halted, cluster)


async def test_purged_content_does_not_return_in_another_image_or_repository(histories: Histories) -> None:
    halted = ScanningNode(histories.halted)
    rebuilt = Pushable(IMAGE.manifest + b" ", IMAGE.media_type, IMAGE.blobs)
    await halted.push("team/app", rebuilt, "v2")
    await halted.push("team/copy", IMAGE, "v1")
    await halted.push("team/other", rebuilt, "v2")
    secret = digest_of(IMAGE.blobs[-1])
    await histories.cluster.post("/purges", digest=secret)

    assert set((await histories.replay()).values()) == {"failed"}
    for name in ("app", "copy", "other"):
        assert (await histories.cluster.node.client.head(f"/v2/team/{name}/blobs/{secret}")).status_code == 404


async def test_the_event_of_a_scan_neither_hides_a_deletion_nor_conflicts_with_it(histories: Histories) -> None:
    await histories.halted.node.client.delete(f"/v2/team/app/manifests/{IMAGE.digest}")
    for node in histories:
        notice = Notice("scan.completed", "no findings", APP, Digest.parse(IMAGE.digest))
        await node.services.proposer.propose(RecordNotices((notice,)))
    assert await histories.replay() == {"team/app:v1": "replayed", f"team/app@{IMAGE.digest}": "replayed"}


async def test_a_description_and_a_restore_are_replayed(histories: Histories) -> None:
    await histories.halted.client.put(TEXTS, json={"description": "Payments", "readme": "# Use"})
    await histories.halted.post("/repository-deletions/team/app")
    await histories.halted.post("/repository-restores/team/app")
    assert (await histories.replay())["team/app"] == "replayed"
    assert await histories.cluster.get(TEXTS) == await histories.halted.get(TEXTS)
    assert set((await histories.replay()).values()) == {"present", "skipped"}

    await histories.cluster.client.put(TEXTS, json={"description": "Newer"})
    assert (await histories.replay())["team/app"] == "conflict"


async def test_a_deletion_is_replayed_and_keeps_newer_images(histories: Histories) -> None:
    await histories.halted.post("/repository-deletions/team/app")
    await histories.cluster.node.push_image("team/app", "newer")
    assert set((await histories.replay()).values()) == {"replayed", "skipped"}
    assert (await histories.cluster.node.client.get("/v2/team/app/tags/list")).json()["tags"] == ["newer"]


async def test_a_lost_vex_withdrawal_is_reported_as_failed(histories: Histories) -> None:
    await histories.halted.apply(document("VexSource", "vendor", SOURCE_SPEC))
    command = await histories.halted.services.read(lambda txn: record_withdrawal(txn, IMAGE.digest))
    await histories.halted.services.proposer.propose(command)

    (record,) = command.writes
    assert await histories.replay() == {"VexSource/vendor": "replayed", f"VexWithdrawals/{record.name}": "failed"}


async def test_a_revocation_is_not_reported_as_done(histories: Histories) -> None:
    await histories.halted.client.delete("/resources/Robot/ci")
    await histories.halted.apply(document("Robot", "ci"))
    for spec in (b"{}", None):
        await histories.halted.services.proposer.propose(WriteResources((ResourceWrite("ExternalUser", "a/b", spec),)))
    assert await histories.replay() == {"Robot/ci": "failed", "ExternalUser/a/b": "failed"}

    await histories.cluster.client.delete("/resources/Robot/ci")
    await histories.cluster.apply(document("Robot", "ci"))
    assert (await histories.replay())["Robot/ci"] == "present"


@pytest.mark.parametrize(
    ("kind", "own", "other"),
    [
        ("Project", {}, {"public": True}),
        (
            "ResidencyRule",
            {"repositories": ["team/**"], "allowed_regions": ["eu"]},
            {"repositories": ["other/**"], "allowed_regions": ["eu"]},
        ),
    ],
)
async def test_images_wait_for_the_rule_that_protects_them(
    histories: Histories, kind: str, own: Json, other: Json
) -> None:
    await histories.halted.apply(document(kind, "team", own))
    await histories.halted.node.push_image("team/app", "private")
    await histories.cluster.apply(document(kind, "team", other))
    assert set((await histories.replay()).values()) == {"conflict", "failed"}

    await histories.cluster.apply(document(kind, "team", own))
    assert set((await histories.replay()).values()) == {"present", "replayed"}


@pytest.mark.parametrize(
    ("kind", "project", "spec"),
    [
        ("ResidencyRule", "", {"allowed_regions": ["eu"]}),
        ("AdmissionPolicy", "team", {"blocked_digests": [IMAGE.digest]}),
        ("RoleBinding", "", {"subjects": ["robot:ci"], "role": "reader", "effect": "deny"}),
    ],
)
async def test_a_conflicting_restriction_can_be_added_under_another_name(
    histories: Histories, kind: str, project: str, spec: Json
) -> None:
    def rule(name: str, repository: str) -> Json:
        return document(kind, name, spec | {"repositories": [repository]}) | {"project": project}

    for node in histories:
        await node.apply(document("Project", "team"))
    await histories.halted.node.push_image("team/app", "private")
    await histories.halted.apply(rule("limit", "team/app"))
    await histories.cluster.apply(rule("limit", "team/other"))
    assert (await histories.replay())["team/app:private"] == "failed"

    await histories.cluster.apply(rule("salvaged", "team/app"))
    assert (await histories.replay())["team/app:private"] == "replayed"


@pytest.mark.parametrize(
    ("side", "expression"), [("halted", "image.pushed_by != 'user:mallory'"), ("cluster", "image.age_seconds < 3600")]
)
async def test_a_new_pusher_or_age_needs_consent_if_a_policy_depends_on_it(
    histories: Histories, side: str, expression: str
) -> None:
    await histories.halted.node.push_image("team/app", "new")
    await histories.halted.node.push_image("other/app", "new")
    await ScanningNode(histories.halted).push("team/app", IMAGE, "alias")
    policy = document("AdmissionPolicy", "origin", {"repositories": ["team/**"], "expression": expression})
    await getattr(histories, side).apply(policy)

    statuses = await histories.replay()
    assert statuses["team/app:new"] == "failed"
    assert statuses["team/app:alias"] == statuses["other/app:new"] == "replayed"
    assert list(statuses.values()).count("failed") == 2  # The image is not pushed by digest either.
    assert (await histories.replay(as_new_pushes=True))["team/app:new"] == "replayed"
