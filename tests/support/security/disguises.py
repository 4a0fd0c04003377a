"""Unsigned images that pose as signed images, or as attachments that need no signature."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from itertools import product
from typing import Any

from chaos.harness.images import build_index, build_manifest, descriptor_of, digest_of
from consensus.model.manifest import DOCKER_LIST, DOCKER_MANIFEST, OCI_ARTIFACT, OCI_INDEX, OCI_MANIFEST
from tests.support.security.images import Pushable, index_of, referrer
from tests.support.security.signing import (
    BUNDLE,
    DSSE_ENVELOPE,
    IN_TOTO,
    SIMPLE_SIGNING,
    SigningKey,
    in_toto_statement,
    to_base64,
    to_json,
)

OCI_CONFIG = "application/vnd.oci.image.config.v1+json"
OCI_LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"
OPAQUE = "application/x-note"
PLATFORM = {"architecture": "amd64", "os": "linux"}
STATEMENT = in_toto_statement(digest_of(b""), "https://example.com/note", {})
LAYER_TYPES = (
    *(IN_TOTO, SIMPLE_SIGNING, DSSE_ENVELOPE, BUNDLE, "application/jose+json", "application/cose", "text/spdx"),
    *("application/vnd.cyclonedx+json", "application/vnd.cyclonedx+xml", f"{IN_TOTO};x=y", "application/x-other"),
)
CONFIG_TYPES = (
    "application/vnd.docker.container.image.v1+json",
    "application/vnd.oci.empty.v1+json",
    "application/vnd.cncf.helm.config.v1+json",
    "",
)

Disguises = Iterator[tuple[str, Pushable]]


def config_of(*archives: bytes, **fields: Any) -> bytes:
    """Return the config of an image with these uncompressed layers."""
    return to_json({**PLATFORM, "rootfs": {"type": "layers", "diff_ids": [*map(digest_of, archives)]}, **fields})


def labeled(
    config: bytes, layers: list[bytes], layer_type: str = IN_TOTO, config_type: str = OCI_CONFIG, **fields: Any
) -> Pushable:
    """Return a manifest with the given media types. `fields` adds or replaces top-level fields."""
    descriptors = [descriptor_of(layer, layer_type) for layer in layers]
    manifest = build_manifest(descriptor_of(config, config_type), descriptors, **fields)
    return Pushable(manifest, fields.get("mediaType") or OCI_MANIFEST, (config, *layers))


def document_and_archive() -> bytes:
    """Return an in-toto statement that is also a tar archive of one file. It has only printable characters."""
    name = b'{"_type":"t","predicateType":"p","x":"'.ljust(100, b"a")
    numbers = b"0000755 " + b"0000000 " * 2 + b"%011o " % 512 + b"00000000000 "
    header = (name + numbers + b" " * 8 + b"0").ljust(512)
    return header[:148] + b"%07o " % sum(header) + header[156:] + b'"}'.rjust(512)


def replayed_attestation(key: SigningKey, victim: Pushable) -> tuple[Pushable, Pushable]:
    """Return the signed bytes of an attestation that mentions an image as a manifest, and a signature of those."""
    payload = in_toto_statement(digest_of(b"another image"), "https://cyclonedx.org/bom", {"rejected": victim.digest})
    message = b"DSSEv1 %d %b %d %b" % (len(IN_TOTO), IN_TOTO.encode(), len(payload), payload)
    note = Pushable(message, OPAQUE, children=(victim,))
    return note, message_signature(key, note)


def message_signature(key: SigningKey, subject: Pushable) -> Pushable:
    """Return an attachment with a signature of the subject's bytes."""
    return referrer(subject, key.bundle(messageSignature={"signature": to_base64(key.sign(subject.manifest))}))


def disguises(archive: bytes, signed: Pushable) -> Disguises:
    """Yield named images that can be pushed, most with the files of a tar archive. Some point to a signed image."""
    config = config_of(archive)
    for layer_type in LAYER_TYPES:
        yield f"layer {layer_type}", labeled(config, [archive], layer_type)
    for config_type, media_type in product(CONFIG_TYPES, (OCI_MANIFEST, DOCKER_MANIFEST)):
        relabeled = labeled(config, [archive], IN_TOTO, config_type, mediaType=media_type)
        yield f"config {config_type} in {media_type}", relabeled

    polyglot = document_and_archive()
    yield "compressed layer", labeled(config, [gzip.compress(archive, 1, mtime=0)])
    yield "empty config", labeled(b"{}", [archive])
    yield "document before the layer", labeled(config_of(STATEMENT, archive), [STATEMENT, archive])
    yield "layer that is also a document", labeled(config_of(polyglot), [polyglot])
    yield "config with the layers of another image", labeled(config, [STATEMENT])
    yield "config with a key in another case", labeled(config.replace(b"rootfs", b"RootFS"), [STATEMENT])
    yield "config with a repeated key", labeled(config[:-1] + b',"rootfs":{}}', [STATEMENT])
    yield "config with a command", labeled(config_of(STATEMENT, config={"Cmd": ["/echo"]}), [STATEMENT])
    yield from _attached(archive, signed)
    yield from _opaque(archive)


def ambiguous_manifests(archive: bytes) -> Disguises:
    """Yield named manifests that parsers read differently, or whose type is not supported. A push must reject them."""
    config = config_of(archive)
    harmless = labeled(config, [STATEMENT])._replace(blobs=(config, STATEMENT, archive))
    layers = to_json([descriptor_of(archive, OCI_LAYER)])
    for key in (b"layers", b"Layers", rb"layer\u017f", b"manifests", b"fsLayers"):
        yield f"second key {key!r}", harmless._replace(manifest=b'%b,"%b":%b}' % (harmless.manifest[:-1], key, layers))

    second_digest = b'%b,"Digest":"%b"}]}' % (harmless.manifest[:-3], digest_of(archive).encode())
    yield "second digest", harmless._replace(manifest=second_digest)
    yield "image as an index", labeled(config, [archive], mediaType=None)._replace(media_type=OCI_INDEX)
    yield "image as an artifact", labeled(config, [archive], mediaType=OCI_ARTIFACT)
    yield "schema 1", _schema_1(archive, "application/vnd.docker.distribution.manifest.v1+json")


def _attached(archive: bytes, signed: Pushable) -> Disguises:
    image = labeled(config_of(archive), [archive])
    attached = labeled(config_of(archive), [archive], BUNDLE, subject=signed.descriptor)
    tag = signed.digest.replace(":", "-")
    yield "subject", attached
    yield "artifact type", labeled(config_of(archive), [archive], artifactType=BUNDLE, subject=signed.descriptor)
    yield "list of referrers", index_of(attached)._replace(tag=tag)
    for suffix in ("sig", "att", "sbom"):
        yield f"cosign tag {suffix}", image._replace(tag=f"{tag}.{suffix}")

    annotations = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": signed.digest}
    entry = image.descriptor | {"platform": PLATFORM, "annotations": annotations}
    for media_type in (OCI_INDEX, DOCKER_LIST):
        index = build_index([entry], mediaType=media_type)
        yield f"BuildKit attestation in {media_type}", Pushable(index, media_type, children=(image,))
    yield "next to a signed image", Pushable(build_index([entry, signed.descriptor]), OCI_INDEX, (), (image, signed))
    yield "nested index", index_of(index_of(image))


def _opaque(archive: bytes) -> Disguises:
    untyped = labeled(config_of(archive), [archive], mediaType=None)
    for media_type in (OPAQUE, IN_TOTO, "application/json"):
        yield f"schema 1 as {media_type}", _schema_1(archive, media_type)
    for media_type in (OPAQUE, DOCKER_MANIFEST, "text/plain"):
        yield f"same bytes as {media_type}", untyped._replace(media_type=media_type, tag=untyped.digest)


def _schema_1(archive: bytes, media_type: str) -> Pushable:
    history = [{"v1Compatibility": json.dumps({"id": "a" * 64, **PLATFORM})}]
    fields = {"schemaVersion": 1, "name": media_type, "fsLayers": [{"blobSum": digest_of(archive)}], "history": history}
    return Pushable(to_json(fields), media_type, (archive,))
