"""The cluster's record of the attested VEX statements that withdraw earlier ones.

A client can delete an attestation, or copy an image without it. The cluster therefore records each verified statement
that declares an image affected or under investigation. The record belongs to the image's digest, and outlives the
image. A platform can be copied without its index, so each platform of an index with records gets a link to the index.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from hashlib import sha256
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model.names import Digest
from consensus.state.commands import ResourceWrite
from consensus.state.resources import get_resource
from consensus.state.view import ReadTxn
from node.errors import TooLarge
from node.features.security.inspection.model import Claim, VexStatement
from node.features.security.scanning import queries
from node.features.security.scanning.kinds import Signers
from node.features.security.scanning.products import names_image
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import signer_ids
from node.registry.images.graph import ManifestReader

# An internal kind. A record is named `DIGEST.record.HASH`, and a link `DIGEST.link.HASH`.
WITHDRAWALS_KIND = "VexWithdrawals"
ANY_VULNERABILITY = ""
MAX_RECORD_BYTES = 256 * 1024
MAX_INDEX_COPIES = 10  # A job reads this many copies of an index. The planner's examination covers the others.


class Withdrawals(msgspec.Struct, frozen=True):
    """The withdrawals of one signer for one image.

    Attributes:
        source, signers: The VexSource that trusted the signer, and the signer's ids. Either makes the record apply, so
            that it survives both a new name and a new key.
        statements: The latest statement about each vulnerability and product, newest first.
        overflow_ms: The Unix time of the newest statement that did not fit, or -1. Everything up to it is withdrawn.
    """

    source: str
    signers: tuple[str, ...]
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
    for row in _record_rows(reader, digest):
        record = msgspec.json.decode(row.spec, type=Withdrawals)
        recorded = list(record.statements)
        if record.overflow_ms >= 0:
            recorded.append(VexStatement((ANY_VULNERABILITY,), "affected", time_ms=record.overflow_ms))

        if signer_ids(signers).intersection(record.signers):
            statements += recorded
        elif record.source == source:  # A removed key may have been stolen, and must not outrank all future statements.
            statements += [replace(statement, time_ms=min(statement.time_ms, row.time_ms)) for statement in recorded]
    return statements


def next_writes(reader: ManifestReader, attachment: Digest, claims: Iterable[Claim]) -> list[ResourceWrite]:
    """Return writes that record withdrawals in an attachment's verified claims. Repeat until there are none."""
    by_subject: dict[Digest, list[Claim]] = {}
    for claim in claims:
        if not all(statement.clears for statement in claim.statements):
            for subject in _subjects(reader, attachment, claim):
                by_subject.setdefault(subject, []).append(claim)

    for subject, own_claims in by_subject.items():
        if write := next(_record_writes(reader, subject, own_claims), None):
            return [write]

        copies = queries.repositories_with(reader.txn, subject, MAX_INDEX_COPIES)
        for repository in dict.fromkeys((reader.repository, *copies)):
            if links := missing_links(ManifestReader(reader.txn, repository), subject):
                return links
    return []


def missing_links(reader: ManifestReader, index: Digest) -> list[ResourceWrite]:
    """Return the writes that link the entries of an index, at any depth, to its records if it has any."""
    if not _rows(reader.txn, f"{index}.record."):
        return []

    entries = set[str]()
    with suppress(TooLarge):
        for part in reader.with_descendants(index):
            entries.update(entry.digest for entry in part.entries)

    link = IndexLink(str(index))
    names = [f"{entry}.link.{_hash(link)}" for entry in sorted(entries)]
    missing = [name for name in names if get_resource(reader.txn, WITHDRAWALS_KIND, name) is None]
    return [ResourceWrite(WITHDRAWALS_KIND, name, msgspec.json.encode(link)) for name in missing]


def _record_rows(reader: ManifestReader, digest: Digest) -> Iterator[queries.SpecRow]:
    subjects = {str(ancestor) for ancestor in reader.with_ancestors(digest)}
    for link in _rows(reader.txn, f"{digest}.link."):
        subjects.add(msgspec.json.decode(link.spec, type=IndexLink).index)

    for subject in sorted(subjects):
        for row in _rows(reader.txn, f"{subject}.record."):
            reader.count_read(len(row.spec))
            yield row


def _subjects(reader: ManifestReader, attachment: Digest, claim: Claim) -> Iterator[Digest]:
    """Yield a claim's only subject, or those to which it is attached. One push must not create hundreds of records."""
    for name in claim.subjects:
        with suppress(InvalidName, TooLarge):
            subject = Digest.parse(name)
            if len(claim.subjects) == 1 or any(other.digest == attachment for other in reader.attachments(subject)):
                yield subject


def _record_writes(reader: ManifestReader, subject: Digest, claims: list[Claim]) -> Iterator[ResourceWrite]:
    """A source need not select the reader's repository, because the image can be copied to one that it selects."""
    digests = {str(subject)}
    with suppress(TooLarge):
        digests.update(map(str, reader.with_ancestors(subject)))

    sources = ScanSettings(reader.txn).vex
    for source_name, source in sources.all.items():
        is_selected = source_name in sources.of(reader.repository.value)
        repository = reader.repository.value if is_selected else ""

        by_signers: dict[tuple[str, ...], list[VexStatement]] = {}
        for claim in claims:
            trusted = signer_ids(source.signers).intersection(claim.signers) if source.signers else ()
            if trusted:
                by_signers.setdefault(tuple(sorted(trusted)), []).extend(_withdrawals(claim, digests, repository))

        for signers, statements in by_signers.items():
            name = f"{subject}.record.{_hash((source_name, signers))}"
            stored = get_resource(reader.txn, WITHDRAWALS_KIND, name)
            record = msgspec.json.decode(stored.spec, type=Withdrawals) if stored else Withdrawals(source_name, signers)
            updated = record.with_statements(statements)
            if updated != record:
                version = stored.version if stored else 0
                yield ResourceWrite(WITHDRAWALS_KIND, name, msgspec.json.encode(updated), expected=version)


def _withdrawals(claim: Claim, digests: set[str], repository: str) -> Iterator[VexStatement]:
    """Yield the statements to record. One that names the image loses its products, so it applies under any name."""
    for statement in claim.statements:
        if not statement.clears:
            is_about_image = any(names_image(product, digests, repository) for product in statement.products)
            products = () if is_about_image else statement.products
            yield replace(statement, status="affected", products=products, justification="")


def _rows(txn: ReadTxn, prefix: str) -> list[queries.SpecRow]:
    return queries.specs_with_prefix(txn, WITHDRAWALS_KIND, prefix)


def _hash(value: object) -> str:
    return sha256(msgspec.json.encode(value)).hexdigest()[:32]
