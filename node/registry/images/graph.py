"""The reader of the image graph, from which scans, admission and mirrors learn how manifests are related.

The graph has three kinds of edge:

- An *entry* of a parsed index carries trust. A signature, provenance, VEX statement or exception for the index also
  covers the entry. `with_ancestors` and `with_descendants` follow only entries.
- A *reference* is an entry, or any digest in the text of an opaque manifest. It keeps content from deletion, and
  copies follow it. `with_referenced` and `with_relatives` follow references, so they can only lead to a refusal.
- A `subject`, a cosign tag or a BuildKit annotation leads to an *attachment*. Any writer can add this edge, so it
  only shows where to look for evidence.

A digest fixes everything below a manifest, but any writer can add parents and attachments. Those must never make a
decision fail. Parents therefore count toward no limit, and attachments are read through `for_attachments`.

Reading the graph can take many milliseconds, so it must not happen on an event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, cached_property

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from node.errors import TooLarge
from node.registry.images import queries
from node.registry.images.manifests import SBOM_WORDS, ManifestInfo, inspect_manifest

MAX_RELATIVES = 2000  # The manifests that one decision may read.
MAX_RELATIVES_BYTES = 32 * 1024 * 1024
MAX_STEPS = 200_000  # The references that one decision may follow.
BYTES_PER_STEP = 256  # Reading this much of a job's result counts as one step.

_BUILDKIT_SUBJECT = "vnd.docker.reference.digest"  # An annotation of an attestation's entry in its index.


class ManifestReader:
    """A reader of one repository within a transaction. Its methods raise TooLarge beyond the limits above."""

    def __init__(self, txn: ReadTxn, repository: RepositoryName) -> None:
        self.txn = txn
        self.repository = repository
        self._id = txn.repository_id(repository)
        self._manifests_read = 0
        self._bytes_read = 0
        self._steps = 0
        self._scope: set[Digest] | None = None

        # The caches belong to the instance, because their results are valid only within its transaction.
        self.get = cache(self._get)
        self.with_ancestors = cache(self._with_ancestors)
        self.with_descendants = cache(self._with_descendants)
        self.with_referenced = cache(self._with_referenced)
        self.with_relatives = cache(self._with_relatives)
        self._children = cache(self._read_children)
        self._attachments = cache(self._find_attachments)

    @cached_property
    def for_attachments(self) -> ManifestReader:
        """A reader of the same repository with limits of its own, whose TooLarge a decision can ignore."""
        return ManifestReader(self.txn, self.repository)

    @property
    def is_limited(self) -> bool:
        """Whether `limit_to` was called."""
        return self._scope is not None

    def limit_to(self, digest: Digest) -> None:
        """From now on, `with_ancestors` ignores the indexes that a promotion of this manifest would not copy."""
        self._scope = {part.digest for part in self.with_referenced(digest)}

    def restart_steps(self) -> None:
        """Give further work a limit on steps of its own, unless the limit has been exceeded already."""
        for reader in (self, self.for_attachments):
            if reader._steps <= MAX_STEPS:
                reader._steps = 0

    def leaves(self, digest: Digest) -> list[ManifestInfo]:
        """Return the images and other artifacts that a manifest is or contains, but no attachment or SOCI index."""
        parts = self.with_descendants(digest)
        return [part for part in parts if part.kind in ("image", "artifact") and not part.is_soci_index]

    def images_of_soci_index(self, soci_index: ManifestInfo) -> Iterator[ManifestInfo]:
        """Yield the images of a SOCI index: its subject (v1), or entries of the indexes that list it (v2).

        Images with the same large layers have the same SOCI index, so there can be many. The newest come first. Any
        writer can add such an image, so only `names_soci_index` carries trust.
        """
        if soci_index.subject:
            yield from (subject for subject in self._get_existing([soci_index.subject]) if subject.kind == "image")
            return

        for parent in queries.parents(self.txn, self._id, soci_index.digest, MAX_RELATIVES, newest_first=True):
            images = [part for part in self.with_descendants(parent) if part.kind == "image"]
            yield from [image for image in images if image.names_soci_index(soci_index.digest)] or images

    def is_referrers_list(self, digest: Digest) -> bool:
        """Return whether an index lists only attachments of one subject (distribution-spec, referrers tag schema)."""
        entries = self.with_descendants(digest)[1:]
        if not all(entry.kind == "attachment" and entry.subject for entry in entries):
            return False
        return len({entry.subject for entry in entries}) == 1 and not self.absent_entries(digest)

    def absent_entries(self, digest: Digest) -> list[str]:
        """Return the digests that an index lists, at any depth, but that are not among its manifests here.

        A client may still get such an entry from the blobs, from a URL or from the index itself, and run it.
        """
        parts = self.with_descendants(digest)
        present = {str(part.digest) for part in parts}

        absent: list[str] = []
        for part in parts:
            self._count_steps(len(part.entries))
            absent += [entry.digest for entry in part.entries if entry.digest not in present]
        return absent

    def attachments(self, digest: Digest, words: tuple[bytes, ...] = (b"",)) -> Sequence[ManifestInfo]:
        """Return the attachments that refer to a manifest by their subject or their tag, and contain any of `words`."""
        digests = [Digest.from_bytes(found.packed_digest) for found in self.possible_attachments(digest, words)]
        return [manifest for manifest in self._get_existing(digests) if manifest.kind == "attachment"]

    def possible_attachments(self, digest: Digest, words: tuple[bytes, ...]) -> Sequence[queries.AttachedManifest]:
        """Return the manifests among which `attachments` chooses, without parsing them."""
        found = self._attachments(digest, words)
        self._count_steps(len(found))
        return found

    def attached_contents(self, digest: Digest) -> list[int]:
        """Return the content ids of all manifests that are attached to a manifest, without reading them."""
        contents = queries.attached_contents(self.txn, self._id, digest, MAX_RELATIVES + 1)
        self._check_limits(manifests=len(contents))
        self._count_steps(len(contents))
        return list(dict.fromkeys(contents))

    def attached_sboms(self, digest: Digest) -> list[ManifestInfo]:
        """Return the SBOMs that users have attached to a manifest or its indexes, or that BuildKit has added."""
        subject = str(digest)
        candidates: list[ManifestInfo] = []
        for holder in self._get_existing(self.with_ancestors(digest)):
            candidates += self.attachments(holder.digest, SBOM_WORDS)

            self._count_steps(len(holder.entries))
            attestations = [entry for entry in holder.entries if entry.annotation(_BUILDKIT_SUBJECT) == subject]
            candidates += self._get_existing(Digest.parse(entry.digest) for entry in attestations)

        sboms = []
        for candidate in candidates:
            self._count_steps(len(candidate.layers))
            if candidate.sbom_layers:
                sboms.append(candidate)
        return sboms

    def count_read(self, size_bytes: int) -> None:
        """Count other data that the decision reads, such as the result of a scan, against the limit on steps."""
        self._count_steps(size_bytes // BYTES_PER_STEP)

    def _with_descendants(self, digest: Digest) -> list[ManifestInfo]:
        """Return a manifest and then its entries at any depth, as far as the repository has them."""

        def entries(parent: Digest) -> list[Digest]:
            manifest = self.get(parent)
            return self._children(parent) if manifest and manifest.kind == "index" else []

        return self._get_existing(self._walk([digest], entries))

    def _with_ancestors(self, digest: Digest) -> list[Digest]:
        """Return a manifest and the indexes that contain it."""
        indexes = queries.ancestors(self.txn, self._id, [digest], only_indexes=True)
        return [digest, *(index for index in indexes if self._scope is None or index in self._scope)]

    def _with_referenced(self, digest: Digest) -> list[ManifestInfo]:
        """Return a manifest and then all manifests in the repository that it keeps from deletion."""
        return self._get_existing(self._walk([digest], self._children))

    def _with_relatives(self, digest: Digest) -> list[Digest]:
        """Return a manifest, everything that it references, and the manifests that reference any of those.

        A common SOCI index does not make manifests relatives, because it only shows that they share some layers.
        """
        parts = self.with_referenced(digest)
        linking = [part.digest for part in parts if not part.is_soci_index]
        return [part.digest for part in parts] + queries.ancestors(self.txn, self._id, linking, only_indexes=False)

    def _read_children(self, digest: Digest) -> list[Digest]:
        if self.get(digest) is None:
            return []
        return queries.children(self.txn, self._id, digest)

    def _find_attachments(self, digest: Digest, words: tuple[bytes, ...]) -> list[queries.AttachedManifest]:
        count, size_bytes = queries.attachment_totals(self.txn, self._id, digest, MAX_RELATIVES + 1)
        self._check_limits(manifests=count)
        self.count_read(size_bytes)
        return queries.attachments_containing(self.txn, self._id, digest, words, count) if count else []

    def _walk(self, start: Iterable[Digest], neighbors_of: Callable[[Digest], list[Digest]]) -> list[Digest]:
        """Return `start` and everything that is reachable from it, breadth first."""
        found = list(start)
        seen = set(found)
        for digest in found:  # The list grows while the loop runs.
            neighbors = neighbors_of(digest)
            self._count_steps(len(neighbors))

            unseen = [neighbor for neighbor in neighbors if neighbor not in seen]
            found += unseen
            seen.update(unseen)
            self._check_limits(manifests=len(found))
        return found

    def _get(self, digest: Digest) -> ManifestInfo | None:
        """Return a manifest, or None if the repository does not have it."""
        row = queries.manifest(self.txn, self._id, digest)
        if row is None:
            return None

        self._manifests_read += 1
        self._bytes_read += len(row.body)
        self._check_limits(manifests=self._manifests_read)
        return inspect_manifest(digest, row)

    def _get_existing(self, digests: Iterable[Digest]) -> list[ManifestInfo]:
        return [manifest for manifest in map(self.get, digests) if manifest]

    def _count_steps(self, results: int) -> None:
        """Count one step for a lookup, and one for each of its results."""
        self._steps += 1 + results
        self._check_limits()

    def _check_limits(self, manifests: int = 0) -> None:
        if manifests > MAX_RELATIVES or self._bytes_read > MAX_RELATIVES_BYTES or self._steps > MAX_STEPS:
            raise TooLarge(
                f"the image has too many platforms, indexes and attachments to check (the limits are {MAX_RELATIVES} "
                f"manifests, {MAX_RELATIVES_BYTES // 1024**2} MiB and {MAX_STEPS} references). Delete those that you "
                "do not need."
            )
