"""Pure functions that describe manifests and configurations for people.

Anyone who may push chooses this content, and the registry validates little of it. A value of an unexpected type is
therefore ignored, and every text and list is cut to a limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Literal

import msgspec

from consensus.errors import DECODE_ERRORS
from node.schemas.base import Schema

MAX_ITEMS = 200
MAX_TEXT_CHARACTERS = 2000
MIN_BYTES_PER_CONTAINER = 64

ImageKind = Literal["image", "chart", "model", "signature", "sbom", "attestation", "artifact"]

# The first rule whose text occurs in a manifest's artifact type, or in the media type of its first layer, applies.
_KINDS: tuple[tuple[str, ImageKind], ...] = (
    ("helm", "chart"),
    (".model", "model"),
    ("ollama", "model"),
    ("spdx", "sbom"),
    ("cyclonedx", "sbom"),
    ("syft", "sbom"),
    ("in-toto", "attestation"),
    ("dsse", "attestation"),
    ("cosign", "signature"),
    ("sigstore", "signature"),
    ("signature", "signature"),
    ("vnd.oci.image.config", "image"),
    ("vnd.docker.container.image", "image"),
)
# For each label, the paths at which a configuration can have the value. The formats are the OCI image configuration,
# Helm's Chart.yaml, and the model configurations of ModelPack, KitOps, Docker and Ollama.
_PROPERTIES: dict[str, dict[str, str]] = {
    "image": {
        "Created": "created",
        "Author": "author",
        "Entrypoint": "config.Entrypoint",
        "Command": "config.Cmd",
        "User": "config.User",
        "Working directory": "config.WorkingDir",
        "Exposed ports": "config.ExposedPorts",
        "Volumes": "config.Volumes",
        "Stop signal": "config.StopSignal",
    },
    "chart": {
        "Name": "name",
        "Description": "description",
        "Chart version": "version",
        "App version": "appVersion",
        "Type": "type",
        "Kubernetes versions": "kubeVersion",
        "Home page": "home",
        "Maintainers": "maintainers",
        "Dependencies": "dependencies",
        "Keywords": "keywords",
    },
    "model": {
        "Name": "model.name package.name descriptor.name",
        "Description": "model.description package.description descriptor.description",
        "Family": "descriptor.family model_family",
        "Architecture": "config.architecture",
        "Parameters": "config.paramSize config.parameters model_type",
        "Format": "config.format model_format model.format",
        "Precision": "config.precision",
        "Quantization": "config.quantization file_type",
        "Licenses": "package.license model.license descriptor.licenses",
    },
}
_FILE_ANNOTATIONS = ("org.opencontainers.image.title", "org.cncf.model.filepath")


class ImageLayer(Schema, frozen=True):
    """A layer, or a build step that created none. Such a step has an empty digest.

    Attributes:
        command: The build step, if the configuration has a history.
        file: The name of the file, if the layer has one.
    """

    digest: str = ""
    media_type: str = ""
    size_bytes: int = 0
    command: str = ""
    file: str = ""


class JsonValue:
    """A part of a JSON document. Its accessors return an empty result if it is absent or has another type."""

    def __init__(self, value: Any = None, *, is_too_complex: bool = False) -> None:
        self._value = value
        self.is_too_complex = is_too_complex

    @classmethod
    def parse(cls, content: bytes | None, max_bytes: int) -> JsonValue:
        """Parse a document. The result is empty if it is not JSON, or is too complex for the size limit `max_bytes`.

        The time and memory of parsing depend mostly on the number of lists and objects.
        """
        if content and content.count(b"[") + content.count(b"{") > max_bytes // MIN_BYTES_PER_CONTAINER:
            return cls(is_too_complex=True)
        try:
            return cls(msgspec.json.decode(content or b"null"))
        except DECODE_ERRORS:
            return cls()

    def __getitem__(self, key: str) -> JsonValue:
        return JsonValue(self._value.get(key) if isinstance(self._value, dict) else None)

    def __iter__(self) -> Iterator[JsonValue]:
        return map(JsonValue, self._value[:MAX_ITEMS] if isinstance(self._value, list) else ())

    def __bool__(self) -> bool:
        return bool(self._value)

    @property
    def is_cut(self) -> bool:
        """Whether this is a list of which iteration leaves out some items."""
        return isinstance(self._value, list) and len(self._value) > MAX_ITEMS

    @property
    def text(self) -> str:
        """The value if it is a string."""
        text = self._value if isinstance(self._value, str) else ""
        return text if len(text) <= MAX_TEXT_CHARACTERS else f"{text[:MAX_TEXT_CHARACTERS]}…"

    @property
    def size(self) -> int:
        """The value if it is a possible number of bytes."""
        return self._value if type(self._value) is int and 0 <= self._value < 1 << 63 else 0

    @property
    def pairs(self) -> dict[str, str]:
        """The fields of an object, with their values as text."""
        keys = islice(self._value, MAX_ITEMS) if isinstance(self._value, dict) else ()
        return {JsonValue(key).text: self[key].text for key in keys}


def kind_of(artifact_type: str | None, manifest: JsonValue) -> ImageKind:
    """Classify a manifest by the types that it declares."""
    if artifact_type is None and manifest["manifests"]:
        return "image"
    layer_type = next(iter(manifest["layers"]), JsonValue())["mediaType"].text
    declared_types = f"{artifact_type} {layer_type}"
    for text, kind in _KINDS:
        if text in declared_types:
            return kind
    return "artifact"


def platform_of(value: JsonValue) -> str:
    """Return the platform in a configuration or in an index entry's `platform`, such as `linux/arm/v7`, or ""."""
    parts = [value[name].text[:32] for name in ("os", "architecture", "variant")]
    return "/".join(part for part in parts if part)


def is_attestation(entry: JsonValue) -> bool:
    """Return whether an entry of an index is a BuildKit attestation, which has the platform `unknown/unknown`."""
    return entry["annotations"]["vnd.docker.reference.type"].text == "attestation-manifest"


def layers_of(manifest: JsonValue, config: JsonValue) -> tuple[ImageLayer, ...]:
    """Return the layers in order, merged with the build steps of the configuration (image-spec, config.md)."""
    layers = [_describe_layer(descriptor) for descriptor in manifest["layers"] or manifest["blobs"]]
    remaining_layers = _with_modelkit_paths(layers, config)

    steps = []
    for step in config["history"]:
        layer = ImageLayer() if step["empty_layer"] else next(remaining_layers, ImageLayer())
        command = step["created_by"].text.removeprefix("/bin/sh -c #(nop)").removesuffix("# buildkit").strip()
        steps.append(msgspec.structs.replace(layer, command=command))
    return (*steps, *remaining_layers)


def properties_of(kind: ImageKind, config: JsonValue) -> dict[str, str]:
    """Return the values in a configuration that matter for this kind of artifact, keyed by their labels."""
    properties = {}
    for label, paths in _PROPERTIES.get(kind, {}).items():
        separator = " " if label in ("Entrypoint", "Command") else ", "
        for path in paths.split():
            value = config
            for key in path.split("."):
                value = value[key]
            if text := _format_property(value, separator):
                properties[label] = JsonValue(text).text
    return properties


def _describe_layer(descriptor: JsonValue) -> ImageLayer:
    file_names = (descriptor["annotations"][name].text for name in _FILE_ANNOTATIONS)
    return ImageLayer(
        digest=descriptor["digest"].text,
        media_type=descriptor["mediaType"].text,
        size_bytes=descriptor["size"].size,
        file=next(filter(None, file_names), ""),
    )


def _with_modelkit_paths(layers: list[ImageLayer], kitfile: JsonValue) -> Iterator[ImageLayer]:
    """Name the layers of a KitOps ModelKit. Its configuration lists the paths of each type of layer in their order."""
    entries_by_type = {
        "model": iter([kitfile["model"]]),
        "modelpart": iter(kitfile["model"]["parts"]),
        "dataset": iter(kitfile["datasets"]),
        "code": iter(kitfile["code"]),
        "docs": iter(kitfile["docs"]),
    }
    for layer in layers:
        layer_type = layer.media_type.removeprefix("application/vnd.kitops.modelkit.").partition(".")[0]
        entry = next(entries_by_type.get(layer_type, iter(())), JsonValue())
        yield msgspec.structs.replace(layer, file=layer.file or entry["path"].text)


def _format_property(value: JsonValue, separator: str) -> str:
    """Format a string, a list of strings or of objects with a name and a version, or the keys of an object."""
    if value.text:
        return value.text
    entries = [entry.text or f"{entry['name'].text} {entry['version'].text}".strip() for entry in value]
    return separator.join(entries or value.pairs)
