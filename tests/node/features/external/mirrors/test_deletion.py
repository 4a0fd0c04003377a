"""A mirror deletes a tag in another Meridian only while the tag has a digest that it had here."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from consensus.model.names import RepositoryName, Tag
from node.features.external.mirrors.kinds import Mirror
from node.features.external.mirrors.plan import MirroredTag
from node.features.external.mirrors.transfer import MirrorTarget
from node.metadata.rpc import MetadataClient
from tests.support.distribution.memory import registry_writer
from tests.support.gateway.controllers import controller_context
from tests.support.gateway.node import serving
from tests.support.management import managed_node
from tests.support.security.images import image_of
from tests.support.security.node import ScanningNode

OLD = image_of(b"old")
NEW = image_of(b"new")
TAG = MirroredTag(RepositoryName("app"), Tag("v1"))


@pytest.mark.parametrize("is_pushed", [True, False])
async def test_tag_that_is_pushed_in_the_target_during_its_deletion_stays(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, is_pushed: bool
) -> None:
    async with (
        managed_node(tmp_path) as source,
        managed_node(tmp_path_factory.mktemp("target")) as target,
        serving(target.node) as port,
        registry_writer(f"127.0.0.1:{port}") as client,
    ):
        for registry in (source, target):
            await ScanningNode(registry).push("app", OLD, "v1")
        (await source.node.client.delete("/v2/app/manifests/v1")).raise_for_status()

        async def sync() -> None:
            """Push after the mirror has looked up the tag, and before it deletes the tag."""
            if is_pushed:
                await ScanningNode(target).push("app", NEW, "v1")

        metadata = cast(MetadataClient, SimpleNamespace(sync=sync))
        context = replace(controller_context(source, "mirrors"), metadata=metadata)
        spec = Mirror(url=f"http://127.0.0.1:{port}", repositories=("**",), delete_tags=True)
        await MirrorTarget(context, spec, client.session).reconcile(TAG)

        response = await target.node.client.head("/v2/app/manifests/v1")
        assert response.headers.get("docker-content-digest") == (NEW.digest if is_pushed else None)
