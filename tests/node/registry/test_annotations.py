"""The cost of classifying a manifest that has many annotations."""

from __future__ import annotations

import json
import tracemalloc

from chaos.harness.images import IMAGE_MANIFEST, digest_of
from consensus.model.names import Digest
from node.registry.images.manifests import inspect_manifest
from node.registry.images.queries import ManifestRow


def test_annotations_are_decoded_only_on_request() -> None:
    digest = Digest.parse(digest_of(b"{}"))
    config = {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": str(digest), "size": 2}
    annotations = dict.fromkeys(map(str, range(20_000))) | {"com.amazon.soci.index-digest": str(digest)}
    body = json.dumps({"config": config, "layers": [], "annotations": annotations}).encode()

    tracemalloc.start()
    try:
        manifest = inspect_manifest(digest, ManifestRow(1, IMAGE_MANIFEST, None, 0, body))
        assert manifest.names_soci_index(digest)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 * len(body)
    assert manifest.annotations == {name: value or "" for name, value in annotations.items()}
