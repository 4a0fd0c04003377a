"""The images that an index contains, by the names of their platforms."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Annotated

from msgspec import Meta

from consensus.model.names import Digest
from node.errors import NotFound
from node.features.content.catalog.images import MAX_DOCUMENT_BYTES
from node.features.content.catalog.queries import manifest_bytes
from node.registry.images.description import JsonValue, platform_of
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo

MAX_NAMED = 20  # Platforms in an error message.

PlatformName = Annotated[
    str, Meta(max_length=120, description="A platform of an index, such as linux/amd64. A single image ignores it.")
]


def parse_manifest(reader: ManifestReader, manifest: ManifestInfo) -> JsonValue:
    """Return the JSON of a manifest, which is empty if the manifest is too large."""
    return JsonValue.parse(manifest_bytes(reader.txn, manifest.content, MAX_DOCUMENT_BYTES), MAX_DOCUMENT_BYTES)


def images_by_platform(reader: ManifestReader, digest: Digest) -> dict[str, ManifestInfo]:
    """Return the stored images of an index at any depth, or nothing for another manifest. Raises TooLarge.

    An entry without a platform is named `unknown`. A repeated name gets a suffix, as in `windows/amd64#2`.
    """
    images = {str(leaf.digest): leaf for leaf in reader.leaves(digest) if leaf.digest != digest}
    entries: dict[tuple[str, str], None] = {}
    for part in reader.with_descendants(digest):
        listed = parse_manifest(reader, part)["manifests"] if part.kind == "index" else ()
        for entry in listed:
            is_within_limit = len(entries) < len(images) + MAX_NAMED  # One image can have several platforms.
            if entry["digest"].text in images and is_within_limit:
                entries[platform_of(entry["platform"]).replace("#", ""), entry["digest"].text] = None
    for unnamed in sorted(images.keys() - {image for _, image in entries}):
        entries["", unnamed] = None

    uses = Counter[str]()
    found = {}
    for platform, image in entries:
        name = platform or "unknown"
        uses[name] += 1
        found[name if uses[name] == 1 else f"{name}#{uses[name]}"] = images[image]
    return found


def match_platform(names: Collection[str], wanted: str) -> str | None:
    """Return the name that denotes a platform, or None. `linux/arm64` and `linux/arm64/v8` denote each other."""
    if wanted in names:
        return wanted
    return next((name for name in names if name.startswith(f"{wanted}/") or f"{name}/v8" == wanted), None)


def require_platform(names: Collection[str], wanted: str) -> str:
    """Return the result of `match_platform`, or raise NotFound."""
    name = match_platform(names, wanted)
    if name is None:
        available = ", ".join(list(names)[:MAX_NAMED]) or "none"
        raise NotFound(f"the index has no stored image for the platform {wanted}; it has: {available}")
    return name
