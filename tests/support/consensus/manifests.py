"""Applies the commands of a manifest push to a `StateNode`."""

from __future__ import annotations

import json
from typing import Any

from chaos.harness.images import descriptor, digest_of
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.manifests import PutManifest
from tests.support.consensus.state_node import StateNode
from tests.support.content import typed_digest

APP = RepositoryName("team/app")


def apply_manifest(node: StateNode, media_type: str, fields: dict[str, Any], *tags: str) -> Digest:
    """Put a manifest with these fields into `APP`, after recording its blobs, and return its digest."""
    content = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
    facts, digest = parse_manifest(content, media_type).facts, typed_digest(content)
    if facts.blobs:
        node.apply(RecordBlobs(APP, StoreId("a" * 32), tuple(BlobDescriptor(blob, 2) for blob in facts.blobs)))
    node.apply(PutManifest(APP, digest, len(content), content, facts, tuple(map(Tag, tags)), None, sparse=False))
    return digest


def apply_image(node: StateNode, config: bytes, *tags: str) -> Digest:
    """Put an image with this config blob and one layer into `APP`, and return its digest."""
    blobs = [descriptor(digest_of(each), 2, "application/x") for each in (config, b"layer")]
    return apply_manifest(node, OCI_MANIFEST, {"config": blobs[0], "layers": blobs[1:]}, *tags)
