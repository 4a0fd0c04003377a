"""Builders for images, indexes and attachments, independent of how they are pushed."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from chaos.harness.images import IMAGE_MANIFEST, build_index, build_manifest, descriptor_of, digest_of
from node.features.security.inspection.model import Evidence
from tests.support.security.layers import layer, python_package

INDEX = "application/vnd.oci.image.index.v1+json"
CONFIG = b'{"architecture":"amd64","os":"linux"}'
_CONFIG = descriptor_of(CONFIG, "application/vnd.oci.image.config.v1+json")
_EMPTY = descriptor_of(b"{}", "application/vnd.oci.empty.v1+json")


class Pushable(NamedTuple):
    """A manifest, with the blobs and children that must be pushed first. `tag` is the tag that it needs, if any."""

    manifest: bytes
    media_type: str
    blobs: tuple[bytes, ...] = ()
    children: tuple[Pushable, ...] = ()
    tag: str = ""

    @property
    def digest(self) -> str:
        return digest_of(self.manifest)

    @property
    def descriptor(self) -> dict[str, Any]:
        return descriptor_of(self.manifest, self.media_type)


def image_of(*layers: bytes, config: bytes = CONFIG, **fields: Any) -> Pushable:
    """Return a container image with these layers."""
    descriptors = [descriptor_of(each, "application/vnd.oci.image.layer.v1.tar+gzip") for each in layers]
    manifest = build_manifest(descriptor_of(config, _CONFIG["mediaType"]), descriptors, **fields)
    return Pushable(manifest, IMAGE_MANIFEST, (config, *layers))


def python_image(**versions: str) -> Pushable:
    """Return an image with one layer for each Python package."""
    return image_of(*(layer(python_package(name, version)) for name, version in versions.items()))


def index_of(*children: Pushable, **fields: Any) -> Pushable:
    """Return an index of images."""
    return Pushable(build_index([each.descriptor for each in children], **fields), INDEX, children=children)


def referrer(subject: Pushable, *layers: Evidence, annotations: Mapping[str, str] | None = None) -> Pushable:
    """Return an attachment that has a `subject` field."""
    fields: dict[str, Any] = {
        "artifactType": layers[0].media_type,
        "subject": subject.descriptor,
        "annotations": annotations or {},
    }
    return Pushable(build_manifest(_EMPTY, _descriptors(layers), **fields), IMAGE_MANIFEST, (b"{}", *_contents(layers)))


def tag_attachment(subject: Pushable, *layers: Evidence, suffix: str = "sig") -> Pushable:
    """Return an attachment in cosign's tag format."""
    manifest, tag = build_manifest(_CONFIG, _descriptors(layers)), f"{subject.digest.replace(':', '-')}.{suffix}"
    return Pushable(manifest, IMAGE_MANIFEST, (CONFIG, *_contents(layers)), tag=tag)


def with_foreign_layer(item: Pushable) -> Pushable:
    """Return a copy whose first layer has a URL, so that it can be pushed without that layer."""
    document = json.loads(item.manifest)
    document["layers"][0]["urls"] = ["https://layers.example.com/1"]
    return item._replace(manifest=json.dumps(document).encode(), blobs=item.blobs[:1] + item.blobs[2:])


def _descriptors(layers: tuple[Evidence, ...]) -> list[dict[str, Any]]:
    return [descriptor_of(each.content, each.media_type) | {"annotations": each.annotations} for each in layers]


def _contents(layers: tuple[Evidence, ...]) -> list[bytes]:
    return [each.content for each in layers]
