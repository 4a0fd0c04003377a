"""Charts, models and build caches, with a config and a layer of the caller's choice."""

from __future__ import annotations

from chaos.harness.images import build_index, descriptor_of
from tests.support.security.disguises import OCI_LAYER, labeled
from tests.support.security.images import INDEX, Pushable

CACHE_CONFIG = "application/vnd.buildkit.cacheconfig.v0"
_MEDIA_TYPES = {  # Of the layer and of the config.
    "chart": ("application/vnd.cncf.helm.chart.content.v1.tar+gzip", "application/vnd.cncf.helm.config.v1+json"),
    "modelpack": ("application/vnd.cncf.model.weight.v1.tar+gzip", "application/vnd.cncf.model.config.v1+json"),
    "kitops": ("application/vnd.kitops.modelkit.model.v1.tar+gzip", "application/vnd.kitops.modelkit.config.v1+json"),
    "docker-model": ("application/vnd.docker.ai.gguf.v3", "application/vnd.docker.ai.model.config.v0.1+json"),
    "cache": (OCI_LAYER, CACHE_CONFIG),
}


def known_artifacts(config: bytes, layer: bytes) -> dict[str, Pushable]:
    """Return a manifest in each format, by a name that can be a tag."""
    artifacts = {name: labeled(config, [layer], *media_types) for name, media_types in _MEDIA_TYPES.items()}
    entries = [descriptor_of(layer, OCI_LAYER), descriptor_of(config, CACHE_CONFIG)]
    artifacts["cache-index"] = Pushable(build_index(entries), INDEX, (config, layer))
    return artifacts
