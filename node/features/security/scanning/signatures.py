"""The trusted signers of the cluster, and the verified claims about an image.

Each attachment is verified once against the signers of all policies together, and its result names those that accept
it. Removing a signer therefore takes effect at once, and a signature stays verified when its image is promoted.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

import msgspec

from consensus.model.names import Digest
from consensus.state.scans.commands import Job, JobKind
from consensus.state.view import ReadTxn, ResourceRows
from node.features.security.inspection.model import Claim, TrustedSigners
from node.features.security.scanning.kinds import VEX_SOURCE, Signers
from node.features.security.scanning.results import SignatureResult, stored_result, verification_job
from node.registry.images.graph import ManifestReader

ADMISSION_KIND = "AdmissionPolicy"
SIGNER_KINDS = (ADMISSION_KIND, VEX_SOURCE.name)


class ClusterTrust(NamedTuple):
    """All signers that any resource names, their ids, and a fingerprint of those. It is "" if there are none."""

    signers: TrustedSigners
    ids: frozenset[str]
    fingerprint: str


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
        return [each for each in self.claims if not signer_ids(signers).isdisjoint(each.signers)]


@lru_cache(maxsize=1024)
def signer_ids(signers: Signers) -> frozenset[str]:
    """Return the ids under which results name the signers."""
    return frozenset(map(_id_of, (*signers.public_keys, *signers.keyless, *signers.notation)))


def cluster_trust(txn: ReadTxn) -> ClusterTrust:
    """Return the signers of all resources."""
    return txn.compiled(SIGNER_KINDS, _collect)


def read_claims(reader: ManifestReader, digest: Digest, fingerprint: str, now_ms: int) -> ImageClaims:
    """Return the claims about a manifest and about the indexes that contain it."""
    found = ImageClaims([], [], [], [])
    for subject in reader.with_ancestors(digest):
        for attachment in (each for each in reader.attachments(subject) if each.has_signatures):
            stored = stored_result(reader, attachment, JobKind.SIGNATURE, SignatureResult)
            if stored and stored[0].verification.until_ms > now_ms:
                found.starts_ms.append(stored[0].verification.until_ms)
            is_current = stored and stored[0].signers == fingerprint and stored[0].verification.applies_at(now_ms)
            if fingerprint and not is_current:
                found.pending.append(verification_job(reader, attachment))
            for claim in stored[0].verification.claims if stored else ():
                if str(subject) not in claim.subjects:
                    found.rejected.append("a signature was made for another image")
                elif claim.is_message_signature and not _is_standard_manifest(reader, subject):
                    found.rejected.append("a signature was made for a message that is not an OCI or Docker manifest")
                elif 0 < claim.expires_ms <= now_ms:
                    found.rejected.append(f"the signature by {claim.identity} has expired")
                else:
                    found.claims.append(claim)
            found.rejected.extend(stored[0].verification.rejected if stored else ())
    return found


def _is_standard_manifest(reader: ManifestReader, digest: Digest) -> bool:
    """A key also signs attestations and files. A writer can push those bytes as a manifest of any other type."""
    manifest = reader.get(digest)
    return manifest is not None and manifest.is_standard


def _id_of(signer: object) -> str:
    return sha256(msgspec.json.encode(signer.strip() if isinstance(signer, str) else signer)).hexdigest()[:32]


def _collect(rows: ResourceRows) -> ClusterTrust:
    groups = [*_signers_in(msgspec.json.decode(spec) for _, _, spec in rows)]
    signers = TrustedSigners(
        keys={_id_of(each): each for group in groups for each in group.public_keys},
        keyless={_id_of(each): each for group in groups for each in group.keyless},
        notation={_id_of(each): each for group in groups for each in group.notation},
    )
    ids = sorted((*signers.keys, *signers.keyless, *signers.notation))
    return ClusterTrust(signers, frozenset(ids), _id_of(ids) if ids else "")


def _signers_in(specs: Iterable[dict[str, dict[str, object]]]) -> Iterable[Signers]:
    for spec in specs:
        for value in filter(None, map(spec.get, ("require_signature", "require_provenance", "signers"))):
            yield msgspec.convert({name: value[name] for name in Signers.__struct_fields__ if name in value}, Signers)
