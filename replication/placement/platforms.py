"""Finds the manifests that a replication rule with `platforms` selects.

Only an index shows the platform of an image, because an image's configuration is a blob and is not in the metadata. A
rule with platforms therefore starts at tagged manifests and at indexes. From there it follows the entries that a client
on one of the platforms could pull, and all referrers. An image that was pushed only by digest is selected once it gets
a tag, or an index lists it.

Each further tag or index can only select more, so no writer can push something that takes an image out of a rule. If
the manifests are too many or too large to read, the rule applies as if it had no platforms.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from consensus.errors import InvalidManifest, ManifestDamaged
from consensus.model.manifest import DOCKER_LIST, OCI_INDEX
from consensus.model.manifest_json import decode_document
from consensus.model.names import Digest, RepositoryName
from consensus.model.platforms import Platform, normalize_platform, parse_platform, runnable_platforms
from consensus.model.policy import ManifestSelectors
from consensus.state.read.view import ReadTxn
from replication.placement import queries
from replication.placement.queries import LinkedManifest

MAX_INDEX_BYTES = 256 * 1024  # A larger index is not filtered. This is enough for about 1,000 entries.
MAX_STEPS = 20_000  # The rows that one `PlatformFilter` may read.
MAX_ABSENT_CHILDREN = 2000  # Per image. If this many are absent, they are not filtered.
MAX_NAME_LENGTH = 64  # An entry whose platform is longer is named by its digest.
BYTES_PER_STEP = 256  # Parsing this much of an index counts as one step.

_INDEX_TYPES = (OCI_INDEX, DOCKER_LIST)
_ATTESTED_IMAGE = "vnd.docker.reference.digest"  # BuildKit's annotation on the entry of an attestation.


class _EntryPlatform(msgspec.Struct, gc=False):
    os: str | None = None
    architecture: str | None = None
    variant: str | None = None


class _Entry(msgspec.Struct, gc=False):
    digest: str
    platform: _EntryPlatform | None = None
    annotations: dict[str, str | None] | None = None

    @property
    def known_platform(self) -> Platform | None:
        """The entry's platform, or None if it has none or has `unknown/unknown`."""
        if self.platform is None or self.platform.architecture in (None, "", "unknown"):
            return None
        return normalize_platform(self.platform.os or "", self.platform.architecture or "", self.platform.variant or "")

    @property
    def name(self) -> str:
        """The entry's platform, such as `linux/arm/v6`, or its digest if it has no platform that can be displayed."""
        platform = "/".join(filter(None, self.known_platform or ()))
        is_displayable = 0 < len(platform) <= MAX_NAME_LENGTH and platform.isprintable()
        return platform if is_displayable else self.digest

    @property
    def attested_image(self) -> str | None:
        """The digest of the image that the entry describes, if it is an attestation."""
        return (self.annotations or {}).get(_ATTESTED_IMAGE)

    @property
    def is_runnable(self) -> bool:
        """Whether any client could run the entry. One without a platform matches all machines, and `unknown` none."""
        return bool(self.known_platform) if self.platform else self.attested_image is None


class _IndexDocument(msgspec.Struct):
    manifests: list[_Entry] | None = None


def parse_entries(index: bytes) -> list[_Entry]:
    """Return the entries of an index, or none if their platforms are malformed."""
    try:
        document = decode_document(index, lambda text: msgspec.json.decode(text, type=_IndexDocument))
    except InvalidManifest:
        return []
    return document.manifests or []


def excluded_entries(entries: Iterable[_Entry], platforms: Sequence[str]) -> set[str]:
    """Return the digests of the entries of an index that no client on one of the platforms needs.

    For each platform, the entries of the best match are needed, in all versions of the operating system. An attestation
    is needed with the image that it describes, and any other entry without a platform is always needed.
    """
    images: defaultdict[Platform, set[str]] = defaultdict(set)
    others = []
    for entry in entries:
        if platform := entry.known_platform:
            images[platform].add(entry.digest)
        else:
            others.append(entry)

    excluded = set[str]().union(*images.values())
    for machine in map(parse_platform, platforms):
        best = next((platform for platform in runnable_platforms(machine) if platform in images), None)
        if best:
            excluded -= images[best]

    attestations = set()
    needed = set()
    for entry in others:
        if entry.attested_image in excluded:
            attestations.add(entry.digest)
        else:
            needed.add(entry.digest)
    return (excluded | attestations) - needed


class SelectedBlobs(NamedTuple):
    """The blobs that some platforms select from an image, with their sizes in bytes.

    `pulled` has those of the manifest and its selected descendants. `attached` has those of their referrers. If none
    of those descendants is an image that the platforms can run, `pulled` is empty and `attached` has all the blobs.
    """

    pulled: dict[Digest, int]
    attached: dict[Digest, int]


class _LimitReached(Exception):
    """The manifests are too many or too large to read."""


class PlatformFilter:
    """A reader of the manifests of one repository, which is valid within one transaction."""

    def __init__(self, txn: ReadTxn, repository: RepositoryName) -> None:
        self._txn = txn
        self._repository = repository
        self._steps = 0
        self._unfiltered_rows = 0
        self._last_unfiltered: dict[tuple[Digest, int], list[ManifestSelectors]] = {}

    @property
    def is_overused(self) -> bool:
        """Whether `all_related_manifests`, which MAX_STEPS does not stop, has read more rows than that."""
        return self._unfiltered_rows > MAX_STEPS

    @property
    def is_exhausted(self) -> bool:
        """Whether a limit has been reached, after which the platforms select every image as a whole."""
        return self._steps > MAX_STEPS or self.is_overused

    def all_related_manifests(self, digest: Digest, limit: int) -> list[ManifestSelectors]:
        """Return the result of `ReadTxn.related_manifests`. Consecutive calls for one manifest read it only once."""
        key = (digest, limit)
        if key not in self._last_unfiltered:
            related = self._txn.related_manifests(self._repository, digest, limit)
            self._unfiltered_rows += sum(1 + len(manifest.tags) for manifest in related)
            self._last_unfiltered = {key: related}
        return self._last_unfiltered[key]

    def related_manifests(self, digest: Digest, platforms: Sequence[str], limit: int) -> list[ManifestSelectors]:
        """Return the result of `ReadTxn.related_manifests`, without the indexes that exclude the manifest.

        The result is empty if the platforms do not select the manifest. `limit` applies only beyond MAX_STEPS.
        """
        try:
            return self._related_manifests(digest, platforms)
        except _LimitReached, ManifestDamaged:
            return self.all_related_manifests(digest, limit)

    def selected_blobs(self, digest: Digest, platforms: Sequence[str]) -> SelectedBlobs | None:
        """Return the blobs that the platforms select from an image, or None if the image is needed as a whole."""
        with suppress(_LimitReached, ManifestDamaged):
            return self._selected_blobs(digest, platforms)
        return None

    def absent_images(self, digest: Digest, platforms: Sequence[str] = ()) -> dict[Digest, str]:
        """Return the descendants that a client could pull but that the repository lacks, with their platforms.

        Only a sparse index has any, such as one in a pull-through cache. If `platforms` are given, entries that they
        exclude are left out. The children of an index that cannot be read are all returned, named by their digests.
        The caller must have checked that the number of descendants is within its limits.
        """
        absent = queries.absent_children(self._txn, self._repository, digest, MAX_ABSENT_CHILDREN)
        children_by_parent: defaultdict[Digest, list[Digest]] = defaultdict(list)
        for parent, child in absent:
            children_by_parent[parent].append(child)

        images: dict[Digest, str] = {}
        for parent, children in children_by_parent.items():
            entries = []
            if len(absent) < MAX_ABSENT_CHILDREN:
                with suppress(_LimitReached, ManifestDamaged):
                    entries = self._entries(self._find(parent)[0])

            names = {entry.digest: entry.name for entry in entries if entry.is_runnable}
            unneeded = {entry.digest for entry in entries} - names.keys()
            if platforms:
                unneeded |= excluded_entries(entries, platforms)
            images |= {child: names.get(str(child), str(child)) for child in children if str(child) not in unneeded}
        return images

    def _related_manifests(self, digest: Digest, platforms: Sequence[str]) -> list[ManifestSelectors]:
        def above(manifest: LinkedManifest) -> list[LinkedManifest]:
            parents = self._read(queries.parent_manifests, manifest)
            selecting = [parent for parent in parents if str(manifest.digest) not in self._excluded(parent, platforms)]
            return selecting + self._read(queries.subject_manifest, manifest)

        related = _walk(self._find(digest), above)
        tags = [self._read(queries.tags_of_manifest, manifest) for manifest in related]
        if not any(tags) and not any(map(_is_untagged_start, related)):
            return []
        return [ManifestSelectors(manifest.types, tuple(names)) for manifest, names in zip(related, tags, strict=True)]

    def _selected_blobs(self, digest: Digest, platforms: Sequence[str]) -> SelectedBlobs | None:
        left_out: list[str] = []
        runnable_children: dict[LinkedManifest, list[LinkedManifest]] = {}

        def entries(manifest: LinkedManifest) -> list[LinkedManifest]:
            listed = self._entries(manifest)
            excluded = excluded_entries(listed, platforms)
            left_out.extend(excluded)
            children = self._read(queries.child_manifests, manifest)
            selected = [child for child in children if str(child.digest) not in excluded]

            runnable = {entry.digest for entry in listed if entry.is_runnable}
            runnable_children[manifest] = [child for child in selected if not listed or str(child.digest) in runnable]
            return selected

        def referrers(manifest: LinkedManifest) -> list[LinkedManifest]:
            return self._read(queries.referring_manifests, manifest)

        root = self._find(digest)
        pulled = _walk(root, entries)
        first_attached = [referrer for manifest in pulled for referrer in referrers(manifest)]
        attached = _walk(first_attached, lambda manifest: entries(manifest) + referrers(manifest))
        if not left_out:
            return None
        if all(manifest.media_type in _INDEX_TYPES for manifest in _walk(root, runnable_children.__getitem__)):
            return SelectedBlobs({}, self._blobs(pulled + attached))
        return SelectedBlobs(self._blobs(pulled), self._blobs(attached))

    def _find(self, digest: Digest) -> list[LinkedManifest]:
        return queries.find_manifest(self._txn, self._repository, digest)

    def _blobs(self, manifests: Iterable[LinkedManifest]) -> dict[Digest, int]:
        sizes: dict[Digest, int] = {}
        for manifest in manifests:
            sizes.update(self._read(queries.blobs_of_manifest, manifest))
        return sizes

    def _excluded(self, manifest: LinkedManifest, platforms: Sequence[str]) -> set[str]:
        return excluded_entries(self._entries(manifest), platforms)

    def _entries(self, manifest: LinkedManifest) -> list[_Entry]:
        """Return the entries of an index, or none if it is not filtered."""
        if manifest.media_type not in _INDEX_TYPES or manifest.size_bytes > MAX_INDEX_BYTES:
            return []
        self._count_steps(manifest.size_bytes // BYTES_PER_STEP)
        found = self._txn.manifest(self._repository, manifest.digest)
        assert found
        _, content = found
        return parse_entries(content)

    def _read[T](self, query: Callable[[ReadTxn, LinkedManifest, int], list[T]], manifest: LinkedManifest) -> list[T]:
        self._count_steps(1)
        rows = query(self._txn, manifest, MAX_STEPS - self._steps + 1)
        self._count_steps(len(rows))
        return rows

    def _count_steps(self, steps: int) -> None:
        self._steps += steps
        if self._steps > MAX_STEPS:
            raise _LimitReached


def _is_untagged_start(manifest: LinkedManifest) -> bool:
    """Return whether a rule starts at a manifest without tags. An index that is a referrer follows its subject."""
    return manifest.had_tag or (manifest.media_type in _INDEX_TYPES and manifest.subject is None)


def _walk(
    start: Iterable[LinkedManifest], neighbors_of: Callable[[LinkedManifest], list[LinkedManifest]]
) -> list[LinkedManifest]:
    """Return `start` and every manifest that is reachable from it, each once."""
    found = list(dict.fromkeys(start))
    seen = set(found)
    for manifest in found:  # The list grows while the loop runs.
        unseen = [neighbor for neighbor in dict.fromkeys(neighbors_of(manifest)) if neighbor not in seen]
        found += unseen
        seen.update(unseen)
    return found
