"""The trusted signers of the cluster and of each project, and the verified claims about an image.

Each attachment is verified once against the signers of all cluster-wide policies together, and its result names those
that accept it. Removing a signer therefore takes effect at once, and a signature stays verified when its image is
promoted. The signers of a project have a job and a result of their own, which only that project's policies use.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache, lru_cache
from hashlib import sha256
from itertools import chain
from typing import NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from consensus.errors import InvalidName
from consensus.model.names import Digest, Tag
from consensus.model.resource_index import ResourceIndex, StoredResource
from consensus.state.commands.scans import MAX_CLAIMS, Job
from consensus.state.read.view import ReadTxn
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.errors import TooLarge
from node.features.security.inspection.model import Claim, TrustedSigners, Verification
from node.features.security.inspection.signatures.trust import check_public_key
from node.features.security.scanning import queries
from node.features.security.scanning.kinds import VEX_SOURCE, Signers
from node.features.security.scanning.results import SignatureResult, verification_job
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import SIGNATURE_WORDS
from node.registry.overwrites import only_appends

ADMISSION_KIND = "AdmissionPolicy"
SIGNER_KINDS = (ADMISSION_KIND, VEX_SOURCE.name)

_decode_result = msgspec.msgpack.Decoder(SignatureResult).decode


class SignerSet(NamedTuple):
    """The signers that the resources of a project or the cluster-wide ones name, and their ids.

    `fingerprint` identifies the ids, and is "" if there are none.
    """

    project: str
    signers: TrustedSigners
    ids: frozenset[str]
    fingerprint: str


class SignersByProject:
    """The signers of all resources as of one transaction. The object can be used after it."""

    def __init__(self, txn: ReadTxn) -> None:
        self._indexes = [txn.indexed(index) for index in _SIGNER_INDEXES]
        self._verifies_ed25519ph = txn.cluster_version >= OUTSIDE_SERVICES_VERSION  # Every member does.
        self._sets: dict[str, SignerSet] = {}

    def has_resources(self, project: str) -> bool:
        """Return whether a project has any resource of the SIGNER_KINDS."""
        return any(index.in_project(project) for index in self._indexes)

    def of(self, project: str) -> SignerSet:
        """Return a project's own signers, or the cluster-wide ones for NO_PROJECT."""
        if project not in self._sets:
            groups = chain.from_iterable(index.in_project(project).values() for index in self._indexes)
            self._sets[project] = _collect(project, tuple(chain.from_iterable(groups)), self._verifies_ed25519ph)
        return self._sets[project]


class ImageClaims(NamedTuple):
    """The unexpired claims about an image, and why other signatures were rejected. `pending` may add claims.

    `starts_ms` has the Unix times at which rejected signatures become valid.
    """

    claims: list[Claim]
    rejected: list[str]
    pending: list[Job]
    starts_ms: list[int]

    def by(self, signers: Signers) -> list[Claim]:
        """Return the claims that one of the signers made."""
        ids = signer_ids(signers)
        return [claim for claim in self.claims if ids.intersection(claim.signers)]


@lru_cache(maxsize=1024)
def signer_ids(signers: Signers) -> frozenset[str]:
    """Return the ids under which results name the signers."""
    return frozenset(map(_id_of, (*signers.public_keys, *signers.keyless, *signers.notation)))


def claims_by_subject(result: SignatureResult) -> tuple[tuple[Digest, bytes], ...]:
    """Return `FinishJob.claims` for the result of a verification."""
    rows = []
    for claim in result.verification.claims:
        claim_hash = sha256(msgspec.json.encode(claim)).digest()[:16]
        for subject in claim.subjects:
            with suppress(InvalidName):
                rows.append((Digest.parse(subject), claim_hash))
    return tuple(rows[:MAX_CLAIMS])


def read_claims(reader: ManifestReader, digest: Digest, trust: SignerSet, now_ms: int) -> ImageClaims:
    """Return the claims that some signers make about a manifest and about the indexes that contain it.

    Claims are looked up by their signed subject, so other attachments cannot hide them. If there are too many
    attachments to read, only `rejected`, `pending` and `starts_ms` are incomplete.
    """
    found = ImageClaims(claims=[], rejected=[], pending=[], starts_ms=[])
    subjects = reader.with_ancestors(digest)
    for subject in queries.signed_subjects(reader.txn, subjects):
        for claim in _verified_claims(reader, subject, trust):
            if reason := _why_rejected(reader, claim, subject, now_ms):
                found.rejected.append(reason)
            else:
                found.claims.append(claim)

    with suppress(TooLarge):
        for subject in subjects:
            _add_other_attachments(found, reader.for_attachments, subject, trust, now_ms)
    return found


def _verified_claims(reader: ManifestReader, subject: Digest, trust: SignerSet) -> list[Claim]:
    claims = []
    for row in queries.signed_results(reader.txn, reader.repository, subject, trust.project):
        result = _decode_result(row.body)
        for claim in result.verification.claims:
            if str(subject) not in claim.subjects:
                continue
            if row.is_attached or _is_still_under_tag(reader, row.digest, subject, claim):
                claims.append(claim)
    return list(dict.fromkeys(claims))


def _is_still_under_tag(reader: ManifestReader, attachment: Digest, subject: Digest, claim: Claim) -> bool:
    """Return whether the target of cosign's tag only appends to an attachment. It may not have been verified yet."""
    suffix = "sig" if claim.type == "signature" else "att"
    target = reader.txn.resolve(reader.repository, Tag(f"sha256-{subject.hex[:64]}.{suffix}"))
    if target is None or reader.is_limited:  # A promotion does not copy the former target.
        return False

    own_reader = ManifestReader(reader.txn, reader.repository)  # A writer's manifests must not use up the limits.
    former = own_reader.get(attachment)
    current = own_reader.get(target.digest)
    return former is not None and current is not None and only_appends(former, current)


def _add_other_attachments(
    found: ImageClaims, reader: ManifestReader, subject: Digest, trust: SignerSet, now_ms: int
) -> None:
    """Add the signatures that are attached to a manifest but await their verification or were rejected."""
    attached = reader.attached_contents(subject)
    if not attached:
        return

    possible_signatures = cache(lambda: dict(reader.possible_attachments(subject, SIGNATURE_WORDS)))
    reader.count_read(queries.verification_bytes(reader.txn, attached, trust.project))
    for body, contents in queries.verifications(reader.txn, attached, trust.project).items():
        result = _decode_result(body) if body else None
        verification = result.verification if result else Verification()

        is_pending = bool(trust.fingerprint) and not (result and result.is_current(trust.fingerprint, now_ms))
        starts_later = verification.until_ms > now_ms
        is_for_other_image = any(str(subject) not in claim.subjects for claim in verification.claims)
        if not (is_pending or starts_later or is_for_other_image or verification.rejected):
            continue  # This spares the reading of valid signatures and of checked documents.

        digests = possible_signatures()
        attachments = [reader.get(Digest.from_bytes(digests[content])) for content in contents if content in digests]
        signatures = [attachment for attachment in attachments if attachment and attachment.has_signatures]
        if not signatures:
            continue
        if is_pending:
            found.pending.extend(verification_job(reader, signature, trust.project) for signature in signatures)
        if starts_later:
            found.starts_ms.append(verification.until_ms)
        if is_for_other_image:
            found.rejected.append("a signature was made for another image")
        found.rejected.extend(verification.rejected)


def _why_rejected(reader: ManifestReader, claim: Claim, subject: Digest, now_ms: int) -> str:
    """Return why a claim with a valid signature does not count for its subject, or ""."""
    if claim.is_message_signature and not _is_standard_manifest(reader, subject):
        return "a signature was made for a message that is not an OCI or Docker manifest"
    if 0 < claim.expires_ms <= now_ms:
        return f"the signature by {claim.identity} has expired"
    return ""


def _is_standard_manifest(reader: ManifestReader, digest: Digest) -> bool:
    """A key also signs attestations and files. A writer can push those bytes as a manifest of any other type."""
    manifest = reader.get(digest)
    return manifest is not None and manifest.is_standard


def _id_of(signer: object) -> str:
    normalized = signer.strip() if isinstance(signer, str) else signer
    return sha256(msgspec.json.encode(normalized)).hexdigest()[:32]


@lru_cache(maxsize=2048)
def _collect(project: str, groups: tuple[Signers, ...], verifies_ed25519ph: bool) -> SignerSet:
    signers = TrustedSigners(keys={}, keyless={}, notation={})
    for group in groups:
        signers.keys.update({_id_of(key): key for key in group.public_keys})
        signers.keyless.update({_id_of(identity): identity for identity in group.keyless})
        signers.notation.update({_id_of(authority): authority for authority in group.notation})

    ids = sorted((*signers.keys, *signers.keyless, *signers.notation))
    fingerprint = _id_of(ids) if ids else ""
    if verifies_ed25519ph and any(isinstance(check_public_key(pem), Ed25519PublicKey) for pem in signers.keys.values()):
        fingerprint = _id_of([*ids, "Ed25519ph"])  # The signatures that an earlier release rejected are verified again.
    return SignerSet(project, signers, frozenset(ids), fingerprint)


def _signers_in(stored: StoredResource) -> list[Signers]:
    spec = msgspec.json.decode(stored.spec)
    groups = []
    for field in ("require_signature", "require_provenance", "signers"):
        if rule := spec.get(field):
            signer_fields = {name: rule[name] for name in Signers.__struct_fields__ if name in rule}
            groups.append(msgspec.convert(signer_fields, Signers))
    return groups


_SIGNER_INDEXES = [ResourceIndex(kind, _signers_in) for kind in SIGNER_KINDS]
