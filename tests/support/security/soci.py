"""SOCI indexes, as `soci create` (v1) and `soci convert` (v2) write them. The tables of files are placeholders.

See soci/soci_index.go and soci/soci_convert.go in https://github.com/awslabs/soci-snapshotter.
"""

from __future__ import annotations

import json
from typing import Any

from chaos.harness.images import IMAGE_MANIFEST, build_index, build_manifest, descriptor_of, digest_of
from tests.support.security.disguises import PLATFORM
from tests.support.security.images import INDEX, Pushable

SOCI_V1 = "application/vnd.amazon.soci.index.v1+json"
SOCI_V2 = "application/vnd.amazon.soci.index.v2+json"
ZTOC = "application/octet-stream"


def soci_v1(image: Pushable, table: bytes = b"table") -> Pushable:
    """Return a SOCI index that is a referrer of the image."""
    return _soci_index(image, SOCI_V1, table, subject=image.descriptor)


def soci_v2(image: Pushable, table: bytes = b"table") -> Pushable:
    """Return an index whose children are a copy of the image that names its SOCI index, and that SOCI index."""
    soci_index = _soci_index(image, SOCI_V2, table)
    annotations = {"annotations": {"com.amazon.soci.index-digest": soci_index.digest}}
    converted = image._replace(manifest=json.dumps(json.loads(image.manifest) | annotations).encode())

    soci_fields = {"artifactType": SOCI_V2, "annotations": {"com.amazon.soci.image-manifest-digest": converted.digest}}
    entries = [converted.descriptor | annotations, soci_index.descriptor | soci_fields]
    index = build_index([entry | {"platform": PLATFORM} for entry in entries])
    return Pushable(index, INDEX, children=(converted, soci_index))


def _soci_index(image: Pushable, version: str, table: bytes, **fields: Any) -> Pushable:
    """SOCI leaves out small layers. Here, those are all but the first."""
    annotations = {"com.amazon.soci.image-layer-digest": digest_of(image.blobs[1])}
    ztoc = descriptor_of(table, ZTOC) | {"annotations": annotations}
    return Pushable(build_manifest(descriptor_of(b"{}", version), [ztoc], **fields), IMAGE_MANIFEST, (b"{}", table))
