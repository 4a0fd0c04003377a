"""The manifest parser. Only a manifest's size is limited, and time and memory use are proportional to it.

It understands Docker image manifests (v2 schema 2) and manifest lists, and OCI image manifests, indexes and artifact
manifests (image-spec v1.1, manifest.md and image-index.md). It validates the fields that Meridian uses, and ignores all
others.

Any other media type is opaque. Its content need not be JSON, and no fields are extracted from it, but it is rejected if
it declares a different `mediaType`. Any digest that appears in opaque content is treated as a blob or a child
that the manifest may need.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import msgspec

from consensus.errors import InvalidManifest, InvalidName
from consensus.model.manifest_json import decode_document, unique_fields
from consensus.model.names import MEDIA_TYPE, Digest, parse_media_type

OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_ARTIFACT = "application/vnd.oci.artifact.manifest.v1+json"
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"

MAX_MANIFEST_BYTES = 4 * 1024 * 1024
MAX_INTEGER = 2**63 - 1

_IMAGES = frozenset({OCI_MANIFEST, DOCKER_MANIFEST})
_INDEXES = frozenset({OCI_INDEX, DOCKER_LIST})
_TYPES_WITH_SUBJECT = frozenset({OCI_MANIFEST, OCI_INDEX, OCI_ARTIFACT})
# The Content-Type values that HTTP libraries send by default. They say nothing about the kind of manifest.
_GENERIC_TYPES = frozenset(
    {"", "application/json", "application/octet-stream", "application/x-www-form-urlencoded", "text/plain"}
)
_DOCKER_SCHEMA_1 = re.compile(r"application/vnd\.docker\.distribution\.manifest\.v1\+(?:json|prettyjws)", re.IGNORECASE)
_NON_DISTRIBUTABLE = re.compile(
    r"application/vnd\.(?:oci\.image\.layer\.nondistributable\.|docker\.image\.rootfs\.foreign\.).+"
)
_BLOB_IN_INDEX = re.compile(
    r"application/vnd\.(?:oci\.image\.(?:layer|config)|docker\.(?:image\.rootfs|container\.image)|buildkit\.cacheconfig)\..+"
)
_DIGEST = re.compile(rb"\b(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})\b")
_TYPE_TEXT = re.compile(r"[ -~]{1,255}")
_UNSUPPORTED_DIGEST = re.compile(r"(?!sha256:|sha512:)[a-z0-9][a-z0-9+._-]*:[a-zA-Z0-9=_-]+")


def is_opaque(media_type: str) -> bool:
    """Return whether manifests of this media type are stored without being parsed.

    The state machine calls this function, so a new type needs a new cluster version.
    """
    return media_type not in _IMAGES and media_type not in _INDEXES and media_type != OCI_ARTIFACT


class ManifestFacts(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """The fields that the gateway extracts from a manifest, so that the state machine never parses JSON.

    `blobs` lists the config and the layers that must exist, which excludes layers that clients can download elsewhere.
    `manifests` lists the children of an index. `subject` is the manifest that this one refers to, and need not exist.

    `artifact_type` is already resolved as the referrers API requires: an image falls back to the media type of its
    config, and None means that the field must be omitted.
    """

    media_type: Annotated[str, msgspec.Meta(pattern=rf"^{MEDIA_TYPE.pattern}\Z")]
    artifact_type: Annotated[str, msgspec.Meta(pattern=rf"^{_TYPE_TEXT.pattern}\Z")] | None
    subject: Digest | None
    blobs: tuple[Digest, ...]
    manifests: tuple[Digest, ...]
    annotations: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class ParsedManifest:
    """A parsed manifest: the fields for the log, plus details that must be checked against the repository.

    `sizes` holds the sizes that the manifest declares for its blobs and children.

    `ambiguous` holds the children that have an unknown media type. A client that does not know the type either pushes
    such a child as a blob, while other clients push it as a manifest. `facts` lists these children as manifests.

    `optional` holds the blobs that need not exist, but that the manifest references if they do. Those of an opaque
    manifest may also be child manifests.
    """

    facts: ManifestFacts
    sizes: Mapping[Digest, int]
    ambiguous: frozenset[Digest]
    optional: tuple[Digest, ...]


class _Descriptor(msgspec.Struct, rename="camel", gc=False):
    """The fields of a descriptor (image-spec, descriptor.md) that are validated."""

    digest: str
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_INTEGER)]
    media_type: str | None = None
    urls: list[str | None] | None = None
    annotations: dict[str, str | None] | None = None


class _Document(msgspec.Struct, rename="camel", gc=False):
    """The fields of all supported kinds of manifest. Some encoders write an empty list as null."""

    schema_version: int | None = None
    media_type: str | None = None
    artifact_type: str | None = None
    config: _Descriptor | None = None
    layers: list[_Descriptor] | None = None
    manifests: list[_Descriptor] | None = None
    fs_layers: msgspec.Raw = msgspec.Raw(b"null")
    subject: _Descriptor | None = None
    annotations: dict[str, str | None] | None = None


class _Artifact(_Document, rename="camel", gc=False):
    """An artifact manifest. In any other kind of manifest, `blobs` is an unknown field."""

    blobs: list[_Descriptor] | None = None


class _DeclaredType(msgspec.Struct, rename="camel"):
    media_type: str | None = None
    schema_version: msgspec.Raw = msgspec.Raw(b"null")
    config: msgspec.Raw = msgspec.Raw(b"null")
    manifests: msgspec.Raw = msgspec.Raw(b"null")

    def implied_type(self) -> str:
        """Return the OCI type that the other fields imply, or "". Only OCI manifests may omit `mediaType`."""
        if bytes(self.schema_version) != b"2":
            return ""
        if bytes(self.manifests) != b"null":
            return OCI_INDEX
        return OCI_MANIFEST if bytes(self.config) != b"null" else ""


_DECODE_TYPE = msgspec.json.Decoder(_DeclaredType).decode
_DECODE_ITEMS = msgspec.json.Decoder(list[msgspec.Raw]).decode
_DOCUMENT_FIELDS = {
    kind: {name.lower(): name for name in kind.__struct_encode_fields__} for kind in (_Document, _Artifact)
}
_DESCRIPTOR_FIELDS = {name.lower(): name for name in _Descriptor.__struct_encode_fields__}


def parse_manifest(content: bytes, media_type: str) -> ParsedManifest:
    """Parse a manifest that was pushed with the given Content-Type, which is already parsed, or empty if it is absent.

    Annotations are kept only if the manifest has a subject, because the referrers API lists them. The most complex
    manifests take about two seconds or 100 MB to parse (see `complexity`).

    Raises:
        InvalidManifest: the manifest is not acceptable. The message is suitable for the client.
        InvalidName: the manifest declares an invalid media type.
    """
    if len(content) > MAX_MANIFEST_BYTES:
        raise InvalidManifest(f"the manifest has {len(content)} bytes; at most {MAX_MANIFEST_BYTES} are accepted")

    media_type = _resolve_media_type(content, media_type)
    if _DOCKER_SCHEMA_1.fullmatch(media_type):
        raise InvalidManifest("Docker schema 1 manifests are not supported; push a schema 2 or OCI manifest")
    if is_opaque(media_type):
        digests = tuple(Digest.parse(text.decode()) for text in dict.fromkeys(_DIGEST.findall(content)))
        return ParsedManifest(ManifestFacts(media_type, None, None, (), (), ()), {}, frozenset(), digests)

    document = decode_document(content, partial(_decode, _Artifact if media_type == OCI_ARTIFACT else _Document))
    _check_kind(document, media_type)
    references = _References()
    if document.config:
        references.add_blob(document.config)

    layers = document.blobs if isinstance(document, _Artifact) else document.layers
    for layer in layers or ():
        references.add_blob(layer)
    for child in document.manifests or ():
        references.add_child(child)

    subject = _optional_digest(document.subject) if document.subject and media_type in _TYPES_WITH_SUBJECT else None
    annotations = document.annotations if subject and document.annotations else {}
    facts = ManifestFacts(
        media_type=media_type,
        artifact_type=_artifact_type(document, is_listed=subject is not None),
        subject=subject,
        blobs=tuple(references.blobs),
        manifests=tuple(references.manifests),
        annotations=tuple((key, text or "") for key, text in annotations.items()),
    )
    ambiguous = frozenset(references.ambiguous.keys() - references.explicit.keys())
    return ParsedManifest(facts, references.sizes, ambiguous, tuple(references.optional))


def is_foreign(media_type: str | None, urls: list[str | None] | None) -> bool:
    """Return whether clients can download a layer elsewhere, in which case its repository need not have it."""
    return any(urls or ()) or bool(_NON_DISTRIBUTABLE.fullmatch(media_type or ""))


def complexity(content: bytes) -> int:
    """Return an upper bound on the number of JSON values and digests in a manifest, which determine its cost."""
    return 1 + sum(map(content.count, b",:["))


class _References:
    """The digests that a manifest refers to, in order and without duplicates. `ParsedManifest` explains the fields."""

    def __init__(self) -> None:
        self.blobs: dict[Digest, None] = {}
        self.optional: dict[Digest, None] = {}
        self.manifests: dict[Digest, None] = {}
        self.ambiguous: dict[Digest, None] = {}
        self.explicit: dict[Digest, None] = {}  # The children that some entry declares to be manifests.
        self.sizes: dict[Digest, int] = {}

    def add(self, target: dict[Digest, None], descriptor: _Descriptor) -> None:
        digest = _digest(descriptor)
        if self.sizes.setdefault(digest, descriptor.size) != descriptor.size:
            raise InvalidManifest(f"{digest} is listed with two different sizes")
        target[digest] = None

    def add_blob(self, blob: _Descriptor) -> None:
        """Add a config or layer. It is optional if clients can download it elsewhere. Meridian never requests URLs."""
        if not is_foreign(blob.media_type, blob.urls):
            self.add(self.blobs, blob)
        elif _optional_digest(blob):
            self.add(self.optional, blob)

    def add_child(self, child: _Descriptor) -> None:
        """Add an entry of an index. BuildKit's registry cache is an index whose entries are layers."""
        media_type = child.media_type or ""
        self.add(self.blobs if _BLOB_IN_INDEX.fullmatch(media_type) else self.manifests, child)
        self.add(self.ambiguous if is_opaque(media_type.lower()) else self.explicit, child)


def _resolve_media_type(content: bytes, content_type: str) -> str:
    """Return the manifest's media type. Supported types are case-insensitive (RFC 9110, section 8.3.1).

    Opaque content must not declare another type, because it would be stored without the references of that type.
    """
    media_type = content_type
    if is_opaque(content_type.lower()):
        try:
            fields = decode_document(content, _DECODE_TYPE)
        except InvalidManifest:
            fields = _DeclaredType()
        declared = fields.media_type
        if content_type.lower() in _GENERIC_TYPES:
            media_type = parse_media_type(declared) if declared else fields.implied_type() or content_type
        elif declared and declared.lower() != content_type.lower():
            raise InvalidManifest("mediaType does not match the Content-Type of the request")
    if not media_type:
        raise InvalidManifest(
            "cannot determine the manifest's media type. Set the Content-Type header or the mediaType field."
        )
    return media_type if is_opaque(media_type.lower()) else media_type.lower()


def _decode(kind: type[_Document], content: bytes) -> _Document:
    document = msgspec.json.decode(content, type=kind)  # This comes first, because it stops at the first invalid item.
    for name, value in unique_fields(content, _DOCUMENT_FIELDS[kind]).items():
        if name in ("config", "subject") and getattr(document, name):
            unique_fields(value, _DESCRIPTOR_FIELDS)
        elif name in ("layers", "manifests", "blobs") and getattr(document, name):
            for descriptor in _DECODE_ITEMS(value):
                unique_fields(descriptor, _DESCRIPTOR_FIELDS)
    return document


def _check_kind(document: _Document, media_type: str) -> None:
    """Check that no client can take the document for another kind of manifest (CVE-2021-41190)."""
    if document.media_type and document.media_type != media_type:
        raise InvalidManifest("mediaType does not match the Content-Type of the request")
    if media_type != OCI_ARTIFACT and document.schema_version != 2:
        raise InvalidManifest("schemaVersion must be 2")

    for name, allowed_types in (("config", _IMAGES), ("layers", _IMAGES), ("manifests", _INDEXES)):
        if media_type not in allowed_types and getattr(document, name) is not None:
            raise InvalidManifest(f"{name} is not allowed in this kind of manifest")
    if bytes(document.fs_layers) != b"null":
        raise InvalidManifest("fsLayers is not allowed in this kind of manifest")
    if media_type in _IMAGES and document.config is None:
        raise InvalidManifest("config must be an object")


def _artifact_type(document: _Document, *, is_listed: bool) -> str | None:
    """Return the artifact type. An invalid one is an error only if the referrers API would have to list it."""
    text = document.artifact_type or (document.config.media_type if document.config else None)
    if text and _TYPE_TEXT.fullmatch(text):
        return text
    if text and is_listed:
        raise InvalidManifest("the artifact type must be a media type of at most 255 characters")
    return None


def _digest(descriptor: _Descriptor) -> Digest:
    try:
        return Digest.parse(descriptor.digest)
    except InvalidName as error:
        raise InvalidManifest(f"the manifest contains an {error}") from error


def _optional_digest(descriptor: _Descriptor) -> Digest | None:
    """Return the digest of content that need not exist, or None if its algorithm is not supported."""
    return None if _UNSUPPORTED_DIGEST.fullmatch(descriptor.digest) else _digest(descriptor)
