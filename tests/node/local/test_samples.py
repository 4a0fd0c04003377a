"""Checks that the sample content of the demo is valid and reproducible."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pytest

from node.features.security.inspection.signatures.documents import is_document
from node.local.artifacts import LAYER_TYPE, digest_of
from node.local.samples import sample_repositories, sample_resources
from tests.support.management import managed_node


@pytest.mark.slow
def test_content_is_the_same_in_every_run_and_stays_under_demo() -> None:
    repositories = sample_repositories()
    assert repositories == sample_repositories()
    assert all(name.startswith("demo/") for name in repositories)


@pytest.mark.e2e
def test_image_configs_describe_their_layers() -> None:
    pushed = [manifest for pushes in sample_repositories().values() for manifest, _ in pushes]
    manifests = [each for manifest in pushed for each in manifest.children or [manifest]]
    images = [each for each in manifests if each.blobs[-1].media_type == LAYER_TYPE]
    assert images
    for image in images:
        config, layers = json.loads(image.blobs[0].content), image.blobs[1:]
        assert config["rootfs"]["diff_ids"] == [digest_of(gzip.decompress(each.content)) for each in layers]
        assert sum(not step.get("empty_layer") for step in config["history"]) == len(layers)


@pytest.mark.e2e
def test_signatures_and_sboms_pass_the_check_of_attachments() -> None:
    pushed = [manifest for pushes in sample_repositories().values() for manifest, _ in pushes]
    layers = [layer for manifest in pushed for layer in manifest.blobs[1:] if layer.media_type.endswith("+json")]
    assert [is_document(layer.content) for layer in layers] == [True] * 4


async def test_resources_are_accepted(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        await node.apply(*sample_resources(["eu"]))
        assert {each["kind"] for each in await node.items("/resources")} >= {
            "Project",
            "Group",
            "Robot",
            "ReplicationRule",
        }
