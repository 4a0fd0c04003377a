"""A real distribution registry in place of Docker Hub, which only Meridian knows."""

from __future__ import annotations

import gzip
import io
import json
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.harness import servers
from chaos.harness.access import binding
from chaos.harness.images import build_index, digest_of
from chaos.harness.node import NodeProcess
from tests.support.distribution.origin import Origin, origin_at
from tests.support.distribution.servers import running_registry
from tests.support.security.images import INDEX, Pushable, image_of

ARCHITECTURES = ("amd64", "arm64")


@contextmanager
def cached_docker_hub(node: NodeProcess, directory: Path) -> Iterator[Origin]:
    """Set up the cache as docs/how-to/cache-another-registry.md does for Docker.

    Anonymous clients may pull the images `library/public-*`. The namespace has no route to the real Docker Hub, so a
    pull that bypasses the cache fails.
    """
    with running_registry(servers.DOCKER_REGISTRY, directory) as address, origin_at(address) as hub:
        hub.apply(node, prefix="dockerhub", default=True, hosts=["docker.io"], repositories=["library/**"])
        node.apply(binding("public", "anonymous", "reader", "dockerhub/library/public-*"))
        yield hub


def publish_official_image(hub: Origin, name: str) -> Pushable:
    """Publish `library/NAME:latest` for ARCHITECTURES. Its file /base contains NAME/ARCHITECTURE."""
    images = tuple(_image(architecture, f"{name}/{architecture}") for architecture in ARCHITECTURES)
    descriptors = [
        image.descriptor | {"platform": {"os": "linux", "architecture": architecture}}
        for image, architecture in zip(images, ARCHITECTURES, strict=True)
    ]
    return hub.publish("latest", Pushable(build_index(descriptors), INDEX, children=images), f"library/{name}")


def _image(architecture: str, text: str) -> Pushable:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        member = tarfile.TarInfo("base")
        member.size = len(text)
        archive.addfile(member, io.BytesIO(text.encode()))

    root = {"type": "layers", "diff_ids": [digest_of(layer.getvalue())]}
    config = {"os": "linux", "architecture": architecture, "config": {}, "rootfs": root}
    return image_of(gzip.compress(layer.getvalue()), config=json.dumps(config).encode())
