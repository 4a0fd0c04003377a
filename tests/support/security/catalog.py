"""Direct calls of the catalogers, without the process of the sandbox."""

from __future__ import annotations

import io

from node.features.security.inspection.model import ImageRequest, LayerRequest, PackageList
from node.features.security.inspection.packages.image import catalog_image
from node.features.security.inspection.packages.layer import catalog_layer

DIGEST = "sha256:" + "a" * 64
MAX_UNPACKED_BYTES = 20 * 1024**3


def catalog(*layers: bytes, use_syft: bool = False, max_unpacked_bytes: int = MAX_UNPACKED_BYTES) -> PackageList:
    """Return the inventory of an image that has these layers, lowest first."""
    requests = [(LayerRequest(len(each), max_unpacked_bytes, use_syft), io.BytesIO(each)) for each in layers]
    return catalog_image(ImageRequest(DIGEST, tuple(catalog_layer(*each) for each in requests)), io.BytesIO())
