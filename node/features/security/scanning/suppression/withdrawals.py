"""The cluster's record of the attested VEX statements that withdraw earlier ones.

A client can delete an attestation, or copy an image without it. The cluster therefore records each verified statement
that declares an image affected or under investigation. The record belongs to the image's digest, and outlives the
image. A platform can be copied without its index, so each entry of an index with records or links is linked to it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model.names import Digest
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from node.features.security.inspection.model import Claim, VexStatement
from node.features.security.scanning import queries
from node.features.security.scanning.kinds import Signers, VexSource
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import signer_ids
from node.features.security.scanning.suppression.products import image_version
from node.registry.images.graph import ManifestReader, entries_of

# An internal kind. A record is named `DIGEST.record.SOURCE.SIGNER`, with a hash of the VexSource's name and the id of
# the signer. Either makes it apply, so that it survives a new name or a new key. A link is named `DIGEST.link.HASH`.
WITHDRAWALS_KIND = "VexWithdrawals"
ANY_VULNERABILITY = ""
MAX_RECORD_BYTES = 900_000  # The statements of any one attestation fit in a record, and a record fits in a command.
MAX_CLAIM_BYTES = 4 * 1024 * 1024  # For all images of one attestation. Beyond that, only the time is recorded.


class Withdrawals(msgspec.Struct, frozen=True):
    """The withdrawals of one signer for one image.

    Attributes:
        statements: The latest statement about each vulnerability and product, newest first.
        overflow_ms: The Unix time of the newest statement that did not fit, or -1. Everything up to it is withdrawn.
    """

    statements: tuple[VexStatement, ...] = ()
    overflow_ms: int = -1

    def with_statements(self, added: Iterable[VexStatement]) -> Withdrawals:
        """Return a record that covers more statements. It is equal to this one if this one covers them already."""
        latest: dict[VexStatement, VexStatement] = {}
        for statement in sorted((*self.statements, *added), key=attrgetter("time_ms"), reverse=True):
            latest.setdefault(replace(statement, time_ms=0), statement)

        overflow_ms = self.overflow_ms
        size_bytes = 0
        for statement in latest.values():
            size_bytes += len(msgspec.json.encode(statement))
            if size_bytes > MAX_RECORD_BYTES:
                overflow_ms = max(overflow_ms, statement.time_ms)
                break

        kept = tuple(statement for statement in latest.values() if statement.time_ms > overflow_ms)
        return replace(self, statements=kept, overflow_ms=overflow_ms)


class IndexLink(msgspec.Struct, frozen=True):
    """The digest of an index whose records also apply to one of its entries."""

    index: str


def recorded_statements(reader: ManifestReader, digest: Digest, source: str, signers: Signers) -> list[VexStatement]:
    """Return the withdrawals that apply to an image under a VexSource. Raises TooLarge beyond the reader's limits."""
    statements: list[VexStatement] = []
    for name in _record_names(reader, digest):
        _, source_hash, signer = name.rsplit(".", 2)
        is_trusted = signer in signer_ids(signers)
        if not is_trusted and source_hash != _hash(source):
            continue

        stored = get_resource(reader.txn, WITHDRAWALS_KIND, name)
        assert stored
        reader.count_read(len(stored.spec))
        record = msgspec.json.decode(stored.spec, type=Withdrawals)
        recorded = list(record.statements)
        if record.overflow_ms >= 0:
            recorded.append(_withdraw_everything(record.overflow_ms))

        if not is_trusted:  # A removed key may have been stolen, and must not outrank all future statements.
            recorded = [replace(statement, time_ms=min(statement.time_ms, stored.time_ms)) for statement in recorded]
        statements += recorded
    return statements


def statements_to_record(txn: ReadTxn, claims: Iterable[Claim]) -> dict[Digest, dict[str, list[VexStatement]]]:
    """Return the withdrawals in verified claims, by image and then by the name of their record.

    The records depend only on what was signed, and not on the repository or the tag to which a client pushed it.
    """
    sources = ScanSettings(txn).vex.all
    by_image: dict[Digest, dict[str, list[VexStatement]]] = defaultdict(lambda: defaultdict(list))
    for claim in claims:
        owners = list(_owners(claim, sources))
        if not owners:
            continue
        for image, statements in _withdrawals_by_image(claim).items():
            for owner in owners:
                by_image[image][f"{image}.record.{owner}"] += statements
    return by_image


def missing_writes(txn: ReadTxn, claims: Iterable[Claim]) -> Iterator[ResourceWrite]:
    """Yield the writes that record the withdrawals in verified claims. Records are conditional on their versions."""
    for by_name in statements_to_record(txn, claims).values():
        for name, statements in by_name.items():
            stored = get_resource(txn, WITHDRAWALS_KIND, name)
            record = msgspec.json.decode(stored.spec, type=Withdrawals) if stored else Withdrawals()
            updated = record.with_statements(statements)
            if updated != record:
                version = stored.version if stored else 0
                yield ResourceWrite(WITHDRAWALS_KIND, name, msgspec.json.encode(updated), expected=version)


def has_withdrawals(txn: ReadTxn, digest: Digest) -> bool:
    """Return whether a manifest has records or links."""
    return bool(_names(txn, f"{digest}."))


def lacks_links(txn: ReadTxn, digest: Digest) -> bool:
    """Return whether a manifest is an index with a direct entry that is not linked to it."""
    return bool(missing_links(txn, digest, entries_of(txn, digest)))


def missing_links(txn: ReadTxn, index: Digest, entries: Iterable[Digest]) -> list[ResourceWrite]:
    """Return the writes that link the direct entries of an index to it."""
    link = IndexLink(str(index))
    names = sorted(f"{entry}.link.{_hash(link)}" for entry in entries)
    missing = [name for name in names if get_resource(txn, WITHDRAWALS_KIND, name) is None]
    return [ResourceWrite(WITHDRAWALS_KIND, name, msgspec.json.encode(link)) for name in missing]


def _record_names(reader: ManifestReader, digest: Digest) -> Iterator[str]:
    """Yield the records of an image, of its indexes in this repository, and of those that links lead to."""
    images = [str(ancestor) for ancestor in reader.with_ancestors(digest)]
    seen = set(images)
    for image in images:  # The list grows while the loop runs.
        yield from _names(reader.txn, f"{image}.record.")
        for name in _names(reader.txn, f"{image}.link."):
            stored = get_resource(reader.txn, WITHDRAWALS_KIND, name)
            assert stored
            index = msgspec.json.decode(stored.spec, type=IndexLink).index
            if index not in seen:
                seen.add(index)
                images.append(index)


def _owners(claim: Claim, sources: Mapping[str, VexSource]) -> Iterator[str]:
    """Yield `SOURCE.SIGNER` for each source that trusts a signer of the claim."""
    for name, source in sources.items():
        if source.signers:
            for signer in sorted(signer_ids(source.signers).intersection(claim.signers)):
                yield f"{_hash(name)}.{signer}"


def _withdrawals_by_image(claim: Claim) -> dict[Digest, list[VexStatement]]:
    targeted: list[tuple[set[Digest], VexStatement]] = []
    subjects = _valid_digests(claim.subjects)
    for statement in claim.statements:
        if not statement.clears:
            targeted += _resolve_products(replace(statement, status="affected", justification=""), subjects)

    size_bytes = sum(len(images) * len(msgspec.json.encode(statement)) for images, statement in targeted)
    if size_bytes > MAX_CLAIM_BYTES:
        all_images = subjects.union(*(images for images, _ in targeted))
        latest_ms = max(statement.time_ms for _, statement in targeted)
        targeted = [(all_images, _withdraw_everything(latest_ms))]

    by_image: dict[Digest, list[VexStatement]] = defaultdict(list)
    for images, statement in targeted:
        for image in images:
            by_image[image].append(statement)
    return by_image


def _resolve_products(statement: VexStatement, subjects: set[Digest]) -> Iterator[tuple[set[Digest], VexStatement]]:
    """Yield the images that a statement is about, with a form of it that names no image.

    A writer chooses the name of a copy, so an image without a digest stands for the attestation's subjects.
    """
    versions = {product: image_version(product) for product in statement.products}
    about_image = replace(statement, products=())
    yield _valid_digests(filter(None, versions.values())), about_image

    if not versions or "" in versions.values():
        yield subjects, about_image
    if packages := tuple(product for product, version in versions.items() if version is None):
        yield subjects, replace(statement, products=packages)


def _valid_digests(texts: Iterable[str]) -> set[Digest]:
    digests = set[Digest]()
    for text in texts:
        with suppress(InvalidName):
            digests.add(Digest.parse(text))
    return digests


def _withdraw_everything(time_ms: int) -> VexStatement:
    return VexStatement((ANY_VULNERABILITY,), "affected", time_ms=time_ms)


def _names(txn: ReadTxn, prefix: str) -> list[str]:
    return queries.resource_names(txn, WITHDRAWALS_KIND, prefix)


def _hash(value: object) -> str:
    return sha256(msgspec.json.encode(value)).hexdigest()[:32]
