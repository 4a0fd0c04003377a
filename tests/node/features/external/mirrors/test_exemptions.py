"""A writer cannot keep a tag from a mirror unnoticed, by a header or by the tag's name."""

from functools import partial
from pathlib import Path

import pytest

from consensus.model.names import RepositoryName, Tag
from node.features.external.mirrors.kinds import Mirror
from node.features.external.mirrors.plan import ImageSkipped, MirroredTag, own_digest, plan_tag
from node.features.security.inspection.model import Evidence
from tests.support.access import secured_node
from tests.support.management import document, managed_node
from tests.support.security.images import image_of, index_of, referrer
from tests.support.security.node import ScanningNode

IMAGE = image_of(b"layer")
URL = "https://registry.example"


async def test_header_of_a_mirror_needs_the_permission_delete(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        await node.admin.apply(document("Mirror", "cloud", {"url": URL, "repositories": ["mirrored"]}))
        robots = {role: await node.robot(role, role, "**") for role in ("writer", "maintainer")}
        for role, repository, status, is_passed_on in (
            ("writer", "mirrored", 403, False),
            ("writer", "other", 201, True),
            ("maintainer", "mirrored", 201, False),
        ):
            await ScanningNode(node.admin).push(repository, IMAGE)
            headers = await node.bearer(robots[role], f"repository:{repository}:pull,push")
            headers |= {"meridian-mirror": "1", "content-type": IMAGE.media_type}
            response = await node.client.put(f"/v2/{repository}/manifests/v1", content=IMAGE.manifest, headers=headers)
            assert response.status_code == status
            tag = MirroredTag(RepositoryName(repository), Tag("v1"))
            assert bool(await node.admin.services.read(partial(own_digest, tag))) == is_passed_on


async def test_image_under_the_tag_of_a_referrers_list_is_reported(tmp_path: Path) -> None:
    name = IMAGE.digest.replace(":", "-")
    plan = partial(plan_tag, Mirror(url=URL, repositories=("**",)), MirroredTag(RepositoryName("app"), Tag(name)))
    async with managed_node(tmp_path) as api:
        await ScanningNode(api).push("app", index_of(referrer(IMAGE, Evidence("text/plain", {}, b"note"))), name)
        assert not (await api.services.read(plan)).tags

        for manifest in (IMAGE, index_of(IMAGE)):
            await ScanningNode(api).push("app", manifest, name)
            with pytest.raises(ImageSkipped, match="list of referrers"):
                await api.services.read(plan)
