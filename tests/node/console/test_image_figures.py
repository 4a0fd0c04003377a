"""The counts, names and states that several pages about images must agree on."""

from __future__ import annotations

import pytest

from chaos.harness.images import IMAGE_MANIFEST, digest_of
from consensus.model.names import Digest
from tests.support.access import SecuredNode
from tests.support.console.client import Browser
from tests.support.gateway.node import descriptor_for_digest


async def test_a_repository_counts_the_tags_that_its_list_shows(secured: SecuredNode, admin: Browser) -> None:
    digest = await secured.admin.node.push_image("team/app", "v1")
    await secured.admin.node.push_image("team/app", "sha256-short")
    await secured.admin.node.push_image("team/app", f"{digest.replace(':', '-')}.sig", "signature")
    assert (await admin.get("/ui/repositories/team/app")).text.count("<tr data-key") == 2
    assert "<td>2 tags</td>" in (await admin.get("/ui/repositories")).text


async def test_an_image_is_stored_although_its_sbom_is_not(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    push = secured.admin.node.push_image
    digest = await push("team/app", "v1", "image")
    await push("team/app", "*", "sbom", subject=descriptor_for_digest(digest, IMAGE_MANIFEST))
    cluster = secured.services.cluster
    presence = cluster.presence

    for absent, label in (("sbom", "Stored, except for attachments"), ("image", "% stored")):
        blob = Digest.parse(digest_of(f"layer {absent}".encode()))
        monkeypatch.setattr(cluster, "presence", lambda blobs, blob=blob: presence([*set(blobs) - {blob}]))
        for path in ("/ui/images/team/app:v1", "/ui/repositories/team/app"):
            assert label in (await admin.get(path)).text


async def test_a_restored_tag_names_its_pusher(secured: SecuredNode) -> None:
    api = secured.admin
    await api.node.push_image("team/app", "v1")
    promotion = [{"source": "team/app:v1", "target": "team/app:stable"}]
    await secured.call(await secured.robot("ci", "writer"), "POST", "/promotions", images=promotion)
    pushers = [tag["updated_by"] for tag in await api.items("/repositories/team/app/tags")]
    assert pushers[0] == "robot:ci" != pushers[1]

    restorer = await secured.robot("restorer", "maintainer")
    selected = [{"repository": "team/app", "tag": tag} for tag in ("stable", "v1")]
    for _ in range(2):
        for path in ("/tag-deletions", "/tag-restores"):
            (await secured.call(restorer, "POST", path, tags=selected)).raise_for_status()
        assert [tag["updated_by"] for tag in await api.items("/repositories/team/app/tags")] == pushers
