"""The classification of a manifest as an index, an image, an attachment or another artifact."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Literal, NamedTuple

import msgspec

from consensus.errors import InvalidManifest, InvalidName
from consensus.model.manifest import DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, is_foreign, is_opaque
from consensus.model.manifest_json import decode_document, unique_fields
from consensus.model.names import Digest
from node.registry.images.queries import ManifestRow

MAX_ATTACHMENT_BYTES = 256 * 1024  # A larger manifest is never treated as a signature or an SBOM.
OWN_SBOM_ANNOTATION = "dev.meridian.scan.engine"
EMPTY_CONFIG = f"sha256:{sha256(b'{}').hexdigest()}"  # No runtime can start a manifest whose config has this digest.

# The media types of layers. The writer chooses them, so they only select the check that a manifest gets.
SIGNATURE_TYPE = re.compile(
    r"application/(vnd\.dev\.cosign\.simplesigning\.v1\+json|vnd\.dsse\.envelope\.v1\+json|jose\+json|cose"
    r"|vnd\.dev\.sigstore\.bundle(\.v0\.\d)?\+json)"
)
_SBOM_TYPE = re.compile(r"(application|text)/(vnd\.cyclonedx|spdx)\+json")
# The text of a manifest with a signature, or with an SBOM, contains one of these words or has a JSON escape.
SIGNATURE_WORDS = (b"sig", b"dsse", b"ose", b"\\u")
SBOM_WORDS = (b"cyclonedx", b"spdx", b"\\u")
_OTHER_ATTACHMENT_TYPE = re.compile(
    r"application/(vnd\.in-toto|vnd\.syft|(vnd\.)?openvex|sarif)\+json|application/vnd\.cyclonedx(\+xml)?|text/spdx"
)
_ATTACHMENT_TYPES = (SIGNATURE_TYPE, _SBOM_TYPE, _OTHER_ATTACHMENT_TYPE)
# cosign and BuildKit name the type of an attestation in these annotations.
_PREDICATE_ANNOTATIONS = ("predicateType", "dev.sigstore.bundle.predicateType", "in-toto.io/predicate-type")
_IMAGE_CONFIGS = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",  # Docker runs images with this type, and those without one.
    "",
)
# With these annotations, runtimes that pull lazily take a layer's files from within its blob or from another blob.
_LAZY_PULL_ANNOTATIONS = ("containerd.io/snapshot", "io.containers.", "io.github.containers.")
_IMAGE_FIELD = re.compile(r'"(fslayers|layers|manifests)"\s*+:\s*+\[')
_OTHER_SOURCE_FIELD = re.compile(r'"(data|urls)"\s*+:')
_JSON_ESCAPE = re.compile(r"\\u([0-9a-fA-F]{4})")
_IMAGE_LAYERS = ("application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs.")
_BUILD_CACHE_CONFIG = "application/vnd.buildkit.cacheconfig.v0"
# Ollama's models are not listed, because their config has the media type of an image.
_CHART_AND_MODEL_CONFIGS = (
    "application/vnd.cncf.helm.config.v1+json",
    "application/vnd.cncf.model.config.v1+json",
    "application/vnd.docker.ai.model.config.v0.1+json",
    "application/vnd.docker.ai.model.config.v0.2+json",
    "application/vnd.kitops.modelkit.config.v1+json",
)
# See soci/soci_index.go in https://github.com/awslabs/soci-snapshotter.
_SOCI_CONFIGS = ("application/vnd.amazon.soci.index.v1+json", "application/vnd.amazon.soci.index.v2+json")
_SOCI_LAYERS = ("application/octet-stream", "application/vnd.amazon.soci.prefetch.v1+json")
_SOCI_ANNOTATION = "com.amazon.soci.index-digest"
_NO_ANNOTATIONS = msgspec.Raw(b"null")


class LayerDescriptor(msgspec.Struct, rename="camel", frozen=True):
    """A layer, a configuration or an entry of an index (image-spec, descriptor.md)."""

    digest: str
    size: int
    media_type: str | None = None
    annotations: dict[str, str | None] | None = None
    urls: list[str | None] | None = None

    @property
    def is_foreign(self) -> bool:
        """Whether the push did not have to prove access to the layer. It may belong to others, so it is never read."""
        return is_foreign(self.media_type, self.urls)

    def has_type(self, *patterns: re.Pattern[str]) -> bool:
        """Return whether the media type, without its parameters, matches any of the patterns."""
        media_type = (self.media_type or "").partition(";")[0]
        return any(pattern.fullmatch(media_type) for pattern in patterns)

    def annotation(self, name: str) -> str:
        """Return the value of an annotation, or "" if it is absent."""
        return (self.annotations or {}).get(name) or ""


class _Document(msgspec.Struct, rename="camel"):
    config: LayerDescriptor | None = None
    layers: list[LayerDescriptor] | None = None
    manifests: list[LayerDescriptor] | None = None
    annotations: msgspec.Raw = _NO_ANNOTATIONS


class _SociAnnotation(msgspec.Struct):
    index_digest: str | None = msgspec.field(default=None, name=_SOCI_ANNOTATION)


class ManifestInfo(NamedTuple):
    """A manifest in a repository.

    `kind` follows from media types, which the writer chose. All layers of an "attachment" are labeled as documents
    such as signatures and SBOMs. Only a check of its blobs shows whether that is true.
    """

    content: int
    digest: Digest
    media_type: str
    size_bytes: int
    kind: Literal["index", "image", "attachment", "artifact"]
    subject: Digest | None
    pushed_ms: int
    layers: list[LayerDescriptor]
    encoded_annotations: msgspec.Raw = _NO_ANNOTATIONS
    entries: Sequence[LayerDescriptor] = ()  # Those of an index.
    config: LayerDescriptor | None = None
    resembles_image: bool = False  # It is opaque, but a client that guesses its type could find an image in it.
    is_known_artifact: bool = False  # It is labeled as a chart, a model or a build cache, and has a `config` to check.
    is_soci_index: bool = False  # An artifact that lists the files in an image's layers, for lazy pulls.
    has_entries_from_elsewhere: bool = False  # A client may take an entry from the index itself, a URL or the blobs.

    @property
    def annotations(self) -> dict[str, str]:
        """Its annotations, which the push has validated. Each use decodes them, and there can be 400,000."""
        decoded = msgspec.json.decode(self.encoded_annotations, type=dict[str, str | None] | None)
        return {name: value or "" for name, value in (decoded or {}).items()}

    @property
    def is_build_cache(self) -> bool:
        """Whether it is labeled as BuildKit's cache, in the form of a manifest or of an index."""
        return self.is_known_artifact and self.config is not None and self.config.media_type == _BUILD_CACHE_CONFIG

    @property
    def is_standard(self) -> bool:
        """Whether its bytes were validated as an OCI or Docker manifest or index when it was pushed."""
        return self.media_type in (OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_LIST)

    @property
    def has_signatures(self) -> bool:
        """Whether it is an attachment with signatures or attestations."""
        return self.kind == "attachment" and any(layer.has_type(SIGNATURE_TYPE) for layer in self.layers)

    @property
    def is_own_sbom(self) -> bool:
        """Whether it is the SBOM of a scan by this registry."""
        return self.kind == "attachment" and self.subject is not None and OWN_SBOM_ANNOTATION in self.annotations

    @property
    def sbom_layers(self) -> list[LayerDescriptor]:
        """The SBOMs that a user has attached, plain or as attestations. No policy counts them, so none is verified."""
        if self.kind != "attachment" or self.is_own_sbom:
            return []

        annotations = self.annotations
        manifest_predicates = " ".join(annotations.get(name, "")[:200] for name in _PREDICATE_ANNOTATIONS)
        return [layer for layer in self.layers if _is_sbom(layer, manifest_predicates)]

    def names_soci_index(self, digest: Digest) -> bool:
        """Return whether it is an image that selects this SOCI index (v2). The image's digest then fixes both."""
        annotation = msgspec.json.decode(self.encoded_annotations, type=_SociAnnotation | None)
        return self.kind == "image" and annotation is not None and annotation.index_digest == str(digest)


def inspect_manifest(digest: Digest, row: ManifestRow) -> ManifestInfo:
    """Parse and classify a stored manifest. One that is opaque or cannot be parsed is an "artifact"."""
    artifact = ManifestInfo(
        content=row.content,
        digest=digest,
        media_type=row.media_type,
        size_bytes=len(row.body),
        kind="artifact",
        subject=row.subject,
        pushed_ms=row.pushed_ms,
        layers=[],
    )
    if not is_opaque(row.media_type):
        with suppress(InvalidManifest, InvalidName):
            return _classify(artifact, row.body)
    return artifact._replace(resembles_image=_has_field(row.body, _IMAGE_FIELD))


def may_be_image_config(content: bytes) -> bool:
    """Return False only for a JSON object that has no `rootfs` in any letter case. No runtime can start that."""
    try:
        fields = decode_document(content, lambda text: unique_fields(text, {"rootfs": "rootfs"}))
    except InvalidManifest:
        return True
    return "rootfs" in fields


def _decode(body: bytes) -> _Document:
    return decode_document(body, lambda text: msgspec.json.decode(text, type=_Document))


def _classify(manifest: ManifestInfo, body: bytes) -> ManifestInfo:
    document = _decode(body)
    layers = document.layers or []
    manifest = manifest._replace(layers=layers, encoded_annotations=document.annotations, config=document.config)
    if document.manifests is not None:
        cache_config = _build_cache_config(document.manifests)
        if cache_config and not layers:
            return manifest._replace(config=cache_config, is_known_artifact=True)
        lists_blobs = any(is_opaque(entry.media_type or "") for entry in document.manifests)
        return manifest._replace(
            kind="artifact" if layers else "index",
            entries=document.manifests,
            has_entries_from_elsewhere=lists_blobs or _has_field(body, _OTHER_SOURCE_FIELD),
        )
    if document.config is None:
        return manifest

    is_checkable = len(body) <= MAX_ATTACHMENT_BYTES and not document.config.is_foreign
    has_soci_config = document.config.media_type in _SOCI_CONFIGS  # A SOCI index must not be exempt as a document.
    if is_checkable and not has_soci_config and layers and all(map(_is_labeled_as_document, layers)):
        return manifest._replace(kind="attachment")

    # Podman ignores the type of the config in a Docker manifest.
    has_image_config = manifest.media_type == DOCKER_MANIFEST or (document.config.media_type or "") in _IMAGE_CONFIGS
    if has_image_config:
        return manifest._replace(kind="image")

    is_build_cache = document.config.media_type == _BUILD_CACHE_CONFIG
    if is_build_cache and not document.config.is_foreign:
        return manifest._replace(is_known_artifact=True)
    if any(map(_is_image_layer, layers)):
        return manifest._replace(kind="image")
    if has_soci_config and _has_only_soci_blobs(document.config, layers):
        return manifest._replace(is_soci_index=True)

    is_chart_or_model = document.config.media_type in _CHART_AND_MODEL_CONFIGS
    return manifest._replace(is_known_artifact=is_chart_or_model and not document.config.is_foreign)


def _build_cache_config(entries: list[LayerDescriptor]) -> LayerDescriptor | None:
    """Return the config in an index that lists only layers and one config of BuildKit's cache, and otherwise None."""
    others = [entry for entry in entries if not _is_image_layer(entry)]
    if len(others) != 1 or any(entry.is_foreign for entry in entries):
        return None
    return others[0] if others[0].media_type == _BUILD_CACHE_CONFIG else None


def _is_image_layer(layer: LayerDescriptor) -> bool:
    return (layer.media_type or "").startswith(_IMAGE_LAYERS)


def _has_only_soci_blobs(config: LayerDescriptor, layers: list[LayerDescriptor]) -> bool:
    """The digest of the config shows that no runtime can start the manifest, so its blobs need no check."""
    if any(blob.is_foreign for blob in (config, *layers)):
        return False
    return config.digest == EMPTY_CONFIG and all(layer.media_type in _SOCI_LAYERS for layer in layers)


def _is_sbom(layer: LayerDescriptor, manifest_predicates: str) -> bool:
    predicates = " ".join(layer.annotation(name) for name in _PREDICATE_ANNOTATIONS) + manifest_predicates
    return layer.has_type(_SBOM_TYPE) or "cyclonedx" in predicates or "spdx" in predicates


def _is_labeled_as_document(layer: LayerDescriptor) -> bool:
    is_pulled_lazily = any(name.startswith(_LAZY_PULL_ANNOTATIONS) for name in layer.annotations or ())
    return layer.has_type(*_ATTACHMENT_TYPES) and not layer.is_foreign and not is_pulled_lazily


def _has_field(body: bytes, field: re.Pattern[str]) -> bool:
    """Search the text instead of parsing it, because Go accepts keys in any case, and JSON that msgspec rejects."""
    text = body.decode(errors="replace")
    unescaped = _JSON_ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), text)
    return field.search(unescaped.casefold()) is not None
