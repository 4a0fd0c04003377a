"""Pushes the images of `node.local.artifacts` to an in-process node."""

from __future__ import annotations

from node.local.artifacts import BuiltManifest
from tests.support.gateway.node import InProcessNode


async def push_built(node: InProcessNode, repository: str, manifest: BuiltManifest, *tags: str) -> str:
    """Push a manifest with its blobs and children, by digest if there are no tags. Return its digest."""
    for child in manifest.children:
        await push_built(node, repository, child)
    for blob in manifest.blobs:
        await node.push_blob(repository, blob.content)
    for reference in tags or (manifest.digest,):
        response = await node.push_manifest(repository, reference, manifest.content, media_type=manifest.media_type)
        assert response.status_code == 201, response.text
    return manifest.digest
