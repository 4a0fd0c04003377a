"""Builds the manifests of multi-platform images."""

from __future__ import annotations

from typing import Any

from chaos.harness.images import CONFIG, IMAGE_INDEX, IMAGE_MANIFEST, Json, build_manifest, descriptor_of, digest_of


def image_of(config: bytes, *layers: bytes, **fields: Any) -> bytes:
    """Return an image manifest with these blobs."""
    return build_manifest(descriptor_of(config, CONFIG), [descriptor_of(layer) for layer in layers], **fields)


def media_type_of(manifest: bytes) -> str:
    """Return the media type of an image manifest or an index."""
    return IMAGE_INDEX if b'"manifests"' in manifest else IMAGE_MANIFEST


def entry(manifest: bytes, platform: str = "", **platform_fields: Any) -> Json:
    """Return the descriptor of a manifest, with a platform such as `linux/arm/v7` if one is given."""
    descriptor = descriptor_of(manifest, media_type_of(manifest))
    if platform:
        names = dict(zip(("os", "architecture", "variant"), platform.split("/"), strict=False))
        descriptor["platform"] = names | platform_fields
    return descriptor


def attestation_entry(attestation: bytes, image: bytes) -> Json:
    """Return the entry that BuildKit adds to an index for the attestations of an image."""
    annotations = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": digest_of(image)}
    return entry(attestation, "unknown/unknown") | {"annotations": annotations}
