"""A strict manifest parser with bounded time and memory use.

It understands Docker image manifests (v2 schema 2) and manifest lists, and OCI image manifests, indexes and artifact
manifests (image-spec v1.1, manifest.md and image-index.md).

Any other media type is opaque. Its content need not be JSON, and no fields are extracted from it, but it is rejected if
it declares a different `mediaType`. Any digest that appears in opaque content is treated as a blob that the manifest
may need.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, NoReturn

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidManifest, InvalidName
from consensus.model.names import MEDIA_TYPE, Digest

OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
OCI_INDEX = "application/vnd.oci.image.index.v1+json"
OCI_ARTIFACT = "application/vnd.oci.artifact.manifest.v1+json"
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"

MAX_MANIFEST_BYTES = 4 * 1024 * 1024
MAX_JSON_DEPTH = 32
MAX_JSON_VALUES = 100_000  # 1,000 descriptors with 20 annotations each use a quarter of this.
MAX_DESCRIPTORS = 1_000
MAX_ANNOTATIONS_BYTES = 48 * 1024  # Together with 1,000 SHA-512 digests, this still fits in one command.
MAX_INTEGER = 2**63 - 1

_IMAGES = frozenset({OCI_MANIFEST, DOCKER_MANIFEST})
_INDEXES = frozenset({OCI_INDEX, DOCKER_LIST})
_TYPES_WITH_SUBJECT = frozenset({OCI_MANIFEST, OCI_INDEX, OCI_ARTIFACT})
_DOCKER_SCHEMA_1 = re.compile(r"application/vnd\.docker\.distribution\.manifest\.v1\+(?:json|prettyjws)", re.IGNORECASE)
_NON_DISTRIBUTABLE = re.compile(
    r"application/vnd\.(?:oci\.image\.layer\.nondistributable\.|docker\.image\.rootfs\.foreign\.).+"
)
_BLOB_IN_INDEX = re.compile(
    r"application/vnd\.(?:oci\.image\.(?:layer|config)|docker\.(?:image\.rootfs|container\.image)|buildkit\.cacheconfig)\..+"
)
_FORBIDDEN_FIELDS = {
    "image": ("manifests", "blobs", "fsLayers"),
    "index": ("config", "layers", "blobs", "fsLayers"),
    "artifact": ("config", "layers", "manifests", "fsLayers"),
}
_DIGEST = re.compile(rb"\b(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})\b")
_TYPE_TEXT = re.compile(r"[ -~]{1,255}")
_ANNOTATION_OVERHEAD_BYTES = 10  # The encoding overhead of one annotation in a command.


def is_opaque(media_type: str) -> bool:
    """Return whether manifests of this media type are stored without being parsed."""
    return media_type not in _IMAGES and media_type not in _INDEXES and media_type != OCI_ARTIFACT


class ManifestFacts(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """The fields that the gateway extracts from a manifest, so that the state machine never parses JSON.

    `blobs` lists the config and the layers that must exist, which excludes non-distributable layers. `manifests` lists
    the children of an index. `subject` is the manifest that this one refers to, and need not exist.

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

    `optional` holds the blobs that need not exist, but that the manifest references if they do.
    """

    facts: ManifestFacts
    sizes: Mapping[Digest, int]
    ambiguous: frozenset[Digest]
    optional: tuple[Digest, ...]


def parse_manifest(content: bytes, media_type: str) -> ParsedManifest:
    """Parse a manifest that was pushed with the given Content-Type, which must already be parsed.

    Annotations are kept only if the manifest has a subject, because the referrers API lists them. `MAX_JSON_VALUES`
    bounds the time and memory used.

    Raises:
        InvalidManifest: the manifest is not acceptable. The message is suitable for the client.
    """
    if len(content) > MAX_MANIFEST_BYTES:
        raise InvalidManifest(f"the manifest has {len(content)} bytes; at most {MAX_MANIFEST_BYTES} are accepted")
    if not is_opaque(media_type.lower()):
        media_type = media_type.lower()  # RFC 9110, section 8.3.1: media types are case-insensitive
    if _DOCKER_SCHEMA_1.fullmatch(media_type):
        raise InvalidManifest("Docker schema 1 manifests are not supported; push a schema 2 or OCI manifest")
    if is_opaque(media_type):
        _check_opaque(content, media_type)
        return ParsedManifest(
            ManifestFacts(media_type, None, None, (), (), ()), {}, frozenset(), _find_digests(content)
        )
    fields = _load(content)
    if fields.get("mediaType") not in (None, media_type):
        raise InvalidManifest("mediaType does not match the Content-Type of the request")
    if media_type in _INDEXES:
        blobs, manifests, fallback = _index(fields)
    elif media_type == OCI_ARTIFACT:
        blobs, manifests, fallback = _artifact(fields)
    else:
        blobs, manifests, fallback = _image(fields)
    subject = _subject(fields) if media_type in _TYPES_WITH_SUBJECT else None
    annotations = _annotations(fields)
    facts = ManifestFacts(
        media_type=media_type,
        artifact_type=_type_text(fields, "artifactType") or fallback,
        subject=subject,
        blobs=tuple(dict.fromkeys(blobs)),
        manifests=tuple(dict.fromkeys(manifests)),
        annotations=_check_annotations_size(annotations) if subject else (),
    )
    return ParsedManifest(facts, _sizes(fields), _ambiguous_children(fields), _non_distributable_layers(fields))


def types_of(media_type: str, content: bytes) -> tuple[str, ...]:
    """Return a manifest's media type and, if it has one, its artifact type.

    This parses the content, because the state stores the artifact type only for manifests that have a subject.
    """
    artifact_type = None
    with suppress(InvalidManifest):
        artifact_type = parse_manifest(content, media_type).facts.artifact_type
    return (media_type, artifact_type) if artifact_type else (media_type,)


class _DeclaredType(msgspec.Struct):
    mediaType: str = ""  # noqa: N815  # (the specification's spelling)


def _check_opaque(content: bytes, media_type: str) -> None:
    """Reject opaque content that declares a different media type.

    Such a manifest would be stored without its references, so its tags could point at an incomplete image.
    """
    try:
        declared = msgspec.json.decode(content, type=_DeclaredType).mediaType
    except DECODE_ERRORS:
        return
    if declared and declared.lower() != media_type.lower():
        raise InvalidManifest("mediaType does not match the Content-Type of the request")


_References = tuple[list[Digest], list[Digest], str | None]  # Blobs, child manifests, and the fallback artifact type.


def _image(fields: dict[str, Any]) -> _References:
    _check_kind(fields, "image", schema_version=2)
    config = _object(fields.get("config"), "config")
    blobs = [_digest(config, "config")]
    for layer in _objects(fields, "layers"):
        digest = _digest(layer, "a layer")
        if not _NON_DISTRIBUTABLE.fullmatch(_media_type(layer)):
            blobs.append(digest)
    return blobs, [], _type_text(config, "mediaType")


def _index(fields: dict[str, Any]) -> _References:
    _check_kind(fields, "index", schema_version=2)
    blobs: list[Digest] = []
    manifests: list[Digest] = []
    for child in _objects(fields, "manifests"):
        # BuildKit's registry cache is an index whose entries are layers. Treat those entries as blobs.
        target = blobs if _BLOB_IN_INDEX.fullmatch(_media_type(child)) else manifests
        target.append(_digest(child, "a child"))
    return blobs, manifests, None


def _artifact(fields: dict[str, Any]) -> _References:
    _check_kind(fields, "artifact", schema_version=None)
    return [_digest(blob, "a blob") for blob in _objects(fields, "blobs")], [], None


def _sizes(fields: dict[str, Any]) -> dict[Digest, int]:
    """Return the declared size of every descriptor except the subject, which need not exist."""
    descriptors = [fields["config"]] if fields.get("config") else []
    for name in ("layers", "manifests", "blobs"):
        descriptors += _objects(fields, name)
    sizes: dict[Digest, int] = {}
    for descriptor in descriptors:
        size = descriptor["size"]
        if sizes.setdefault(Digest.parse(descriptor["digest"]), size) != size:
            raise InvalidManifest("the same digest is listed with two different sizes")
    return sizes


def _ambiguous_children(fields: dict[str, Any]) -> frozenset[Digest]:
    children = _objects(fields, "manifests")
    return frozenset(Digest.parse(child["digest"]) for child in children if is_opaque(_media_type(child).lower()))


def _non_distributable_layers(fields: dict[str, Any]) -> tuple[Digest, ...]:
    """Return the non-distributable layers.

    Clients normally fetch these from their URLs, but may still push them, for example in an air-gapped network.
    """
    layers = (layer for layer in _objects(fields, "layers") if _NON_DISTRIBUTABLE.fullmatch(_media_type(layer)))
    return tuple(dict.fromkeys(Digest.parse(layer["digest"]) for layer in layers))


def _find_digests(content: bytes) -> tuple[Digest, ...]:
    """Return every digest that appears in opaque content."""
    digests = dict.fromkeys(_DIGEST.findall(content))
    if len(digests) > MAX_DESCRIPTORS:
        raise InvalidManifest(f"the manifest contains {len(digests)} digests; at most {MAX_DESCRIPTORS} are accepted")
    return tuple(Digest.parse(text.decode()) for text in digests)


def _check_kind(fields: dict[str, Any], kind: str, *, schema_version: int | None) -> None:
    version = fields.get("schemaVersion")
    if schema_version is not None and (type(version) is not int or version != schema_version):
        raise InvalidManifest(f"schemaVersion must be {schema_version}")
    for name in _FORBIDDEN_FIELDS[kind]:
        if fields.get(name) is not None:
            raise InvalidManifest(f"{name} is not allowed in this kind of manifest")


def _subject(fields: dict[str, Any]) -> Digest | None:
    subject = fields.get("subject")
    return None if subject is None else _digest(_object(subject, "subject"), "subject")


def _object(value: Any, label: str) -> dict[str, Any]:
    if type(value) is not dict:
        raise InvalidManifest(f"{label} must be an object")
    return value


def _objects(fields: dict[str, Any], name: str) -> list[dict[str, Any]]:
    value = fields.get(name)
    if value is None:  # Some encoders write an empty list as null.
        return []
    if type(value) is not list:
        raise InvalidManifest(f"{name} must be an array")
    if len(value) > MAX_DESCRIPTORS:
        raise InvalidManifest(f"{len(value)} descriptors in {name}; at most {MAX_DESCRIPTORS} are accepted")
    return [_object(item, f"each item of {name}") for item in value]


def _digest(descriptor: dict[str, Any], label: str) -> Digest:
    """Validate a descriptor (image-spec, descriptor.md) and return its digest."""
    size, digest, urls = descriptor.get("size"), descriptor.get("digest"), descriptor.get("urls")
    _media_type(descriptor)
    _annotations(descriptor)
    if type(size) is not int or size < 0:
        raise InvalidManifest(f"the size of {label} must be a non-negative integer")
    if urls is not None and (type(urls) is not list or any(type(url) is not str for url in urls)):
        raise InvalidManifest(f"the urls of {label} must be an array of strings")
    if type(digest) is not str:
        raise InvalidManifest(f"the digest of {label} must be a string")
    try:
        return Digest.parse(digest)
    except InvalidName as error:
        raise InvalidManifest(f"the digest of {label} is invalid: {error.reason}") from error


def _media_type(descriptor: dict[str, Any]) -> str:
    return _type_text(descriptor, "mediaType") or ""


def _type_text(fields: dict[str, Any], name: str) -> str | None:
    """Return a media type field verbatim, as it is served back to clients, or None if it is absent or empty."""
    text = fields.get(name)
    if text is None or text == "":
        return None
    if type(text) is not str or not _TYPE_TEXT.fullmatch(text):
        raise InvalidManifest(f"{name} must be a media type of at most 255 characters")
    return text


def _annotations(fields: dict[str, Any]) -> tuple[tuple[str, str], ...]:
    value = fields.get("annotations")
    if value is None:
        return ()
    pairs = tuple(_object(value, "annotations").items())
    if any(type(text) is not str for _, text in pairs):
        raise InvalidManifest("annotations must be strings")
    return pairs


def _check_annotations_size(annotations: tuple[tuple[str, str], ...]) -> tuple[tuple[str, str], ...]:
    try:
        size = sum(len(key.encode()) + len(text.encode()) + _ANNOTATION_OVERHEAD_BYTES for key, text in annotations)
    except UnicodeEncodeError as error:
        raise InvalidManifest("annotations contain a lone surrogate, which is not valid Unicode") from error
    if size > MAX_ANNOTATIONS_BYTES:
        raise InvalidManifest(f"annotations take {size} bytes; at most {MAX_ANNOTATIONS_BYTES} are accepted")
    return annotations


# Strict JSON parsing. These functions reject input that the standard parser accepts but that parsers disagree on.


def _load(content: bytes) -> dict[str, Any]:
    # Count before parsing, so that 4 MiB of brackets cannot allocate memory.
    if sum(content.count(token) for token in (b"{", b"[", b",")) > MAX_JSON_VALUES:
        raise InvalidManifest(f"the manifest has more than {MAX_JSON_VALUES} JSON values")
    try:
        value = json.loads(
            content.decode("utf-8"),
            object_pairs_hook=_reject_duplicate_keys,
            parse_int=_integer,
            parse_float=_float,
            parse_constant=_constant,
        )
    except RecursionError as error:
        raise InvalidManifest(f"the manifest is nested deeper than {MAX_JSON_DEPTH} levels") from error
    except UnicodeDecodeError as error:
        raise InvalidManifest("the manifest is not UTF-8") from error
    except json.JSONDecodeError as error:
        raise InvalidManifest(f"the manifest is not JSON: {error.msg} at character {error.pos}") from error
    _check_depth(value)
    return _object(value, "a manifest")


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise InvalidManifest("a JSON object contains the same key twice")
    return fields


def _integer(text: str) -> int:
    value = int(text) if len(text) <= 20 else MAX_INTEGER + 1
    if not -MAX_INTEGER - 1 <= value <= MAX_INTEGER:
        raise InvalidManifest("an integer does not fit in 64 bits")
    return value


def _float(text: str) -> float:
    value = float(text) if len(text) <= 64 else math.inf
    if not math.isfinite(value):
        raise InvalidManifest("a floating-point number is too long or out of range")
    return value


def _constant(text: str) -> NoReturn:
    raise InvalidManifest(f"{text} is not JSON")


def _check_depth(value: Any) -> None:
    level, depth = [value], 0
    while level := [item for item in level if type(item) in (dict, list)]:
        depth += 1
        if depth > MAX_JSON_DEPTH:
            raise InvalidManifest(f"the manifest is nested deeper than {MAX_JSON_DEPTH} levels")
        level = [item for parent in level for item in (parent.values() if type(parent) is dict else parent)]
