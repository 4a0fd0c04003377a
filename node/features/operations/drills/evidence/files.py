"""The files of the evidence, their signature and their verification (docs/reference/drills.md, "Evidence").

The hash chain can prove that nothing is missing only to a reader of all events, including those of every team. The
evidence has only the events of drills and backups. The key of the checkpoints therefore signs the list of its files.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from consensus.errors import DECODE_ERRORS
from consensus.state.read.events import EventType
from node.errors import ChainBroken
from node.features.identity.audit.chain import verify_chain
from node.features.identity.audit.checkpoints import AuditCheckpoint, signed_hashes
from node.features.operations.drills.history import HistoryRow
from node.features.operations.drills.run_events import digest_of
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.audit import AuditRecord

PAGE_FILE = "index.html"
DATA_FILE = "evidence.json"
CHECKPOINT_FILE = "checkpoint.json"
SUMS_FILE = "SHA256SUMS"
SIGNATURE_FILE = "SHA256SUMS.sig"
REPORTS_DIRECTORY = "reports"
_SIGNED_PREFIX = b"meridian-drill-evidence\n"


class ChainedEvent(Schema, frozen=True):
    """An event, and the cursor and the hash of the one before it, from which its own hash follows."""

    anchor: AuditRecord
    event: AuditRecord


class VerifiedBackup(Schema, frozen=True):
    """One result of `meridian backup verify`. `problem` is "" if the backup was intact and complete."""

    backup: str
    verified: Time
    verified_by: str
    problem: str


class ScheduledBackup(Schema, frozen=True):
    """The last run of a backup schedule. `backup` is "" if it has finished none."""

    schedule: str
    backup: str
    last_success: Time | None
    has_failed: bool


class ReplicationObjective(Schema, frozen=True):
    """How one member has met the deadline of a rule in the last day. The counts are null if it has not reported."""

    rule: str
    deadline_seconds: int
    slo: float | None
    member: str
    images: int | None
    late: int | None


class Evidence(Schema, frozen=True, kw_only=True):
    """The content of `evidence.json`, and of the page.

    Attributes:
        trimmed_until: The time of the last event that was trimmed, if that is in the period. Earlier runs are gone.
        runs: The runs, newest first.
        unchained_runs: The ids of the runs that ended before the cluster recorded drills in the hash chain.
    """

    since: Time
    until: Time
    trimmed_until: Time | None
    runs: tuple[HistoryRow, ...]
    unchained_runs: tuple[str, ...]
    verified_backups: tuple[VerifiedBackup, ...]
    scheduled_backups: tuple[ScheduledBackup, ...]
    replication: tuple[ReplicationObjective, ...]
    events: tuple[ChainedEvent, ...]


class Verified(NamedTuple):
    """Evidence that has passed its verification, and the checkpoint whose key has signed it."""

    evidence: Evidence
    checkpoint: AuditCheckpoint


def report_file(run_id: str) -> str:
    """Return the name of the file with a run's report."""
    return f"{REPORTS_DIRECTORY}/{run_id}.json"


def sign_files(files: Mapping[str, bytes], key: Ed25519PrivateKey) -> dict[str, bytes]:
    """Return the files, by name, together with the list of their digests and its signature."""
    lines = [f"{hashlib.sha256(files[name]).hexdigest()}  {name}\n" for name in sorted(files)]
    sums = "".join(lines).encode()
    signature = key.sign(_SIGNED_PREFIX + sums)
    return {**files, SUMS_FILE: sums, SIGNATURE_FILE: _encode_signature(signature)}


def verify_files(files: Mapping[str, bytes], keys: Collection[str]) -> Verified:
    """Check that the files are exactly those that a cluster has signed. Without `keys`, any key is accepted.

    Raises:
        ChainBroken: a file was altered, removed or added, or the key is not one of `keys`.
    """
    checkpoint = _decode(files, CHECKPOINT_FILE, AuditCheckpoint)
    signed = signed_hashes([checkpoint], keys or [checkpoint.key])
    _verify_signature(files, checkpoint.key)
    _verify_sums(files)

    evidence = _decode(files, DATA_FILE, Evidence)
    for chained in evidence.events:
        _verify_event(chained, signed, files)
    return Verified(evidence, checkpoint)


def _encode_signature(signature: bytes) -> bytes:
    return base64.b64encode(signature) + b"\n"


def _content(files: Mapping[str, bytes], name: str) -> bytes:
    if name not in files:
        raise ChainBroken(f"{name} is missing")
    return files[name]


def _decode[T](files: Mapping[str, bytes], name: str, content_type: type[T]) -> T:
    try:
        return msgspec.json.decode(_content(files, name), type=content_type)
    except DECODE_ERRORS as error:
        raise ChainBroken(f"{name} was altered: {error}") from error


def _verify_signature(files: Mapping[str, bytes], key: str) -> None:
    encoded = _content(files, SIGNATURE_FILE)
    try:
        signature = base64.b64decode(encoded)
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(key)).verify(
            signature, _SIGNED_PREFIX + _content(files, SUMS_FILE)
        )
    except (InvalidSignature, ValueError) as error:
        raise ChainBroken(f"{SUMS_FILE} or {SIGNATURE_FILE} was altered: the signature is invalid") from error
    if encoded != _encode_signature(signature):
        raise ChainBroken(f"{SIGNATURE_FILE} was altered")


def _verify_sums(files: Mapping[str, bytes]) -> None:
    listed = {SUMS_FILE, SIGNATURE_FILE}
    for line in files[SUMS_FILE].decode(errors="replace").splitlines():
        expected, _, name = line.partition("  ")
        if hashlib.sha256(_content(files, name)).hexdigest() != expected:
            raise ChainBroken(f"{name} was altered")
        listed.add(name)

    if added := files.keys() - listed:
        raise ChainBroken(f"{min(added)} was added")


def _verify_event(chained: ChainedEvent, signed: Mapping[int, str], files: Mapping[str, bytes]) -> None:
    event = verify_chain(chained.anchor, iter([chained.event]), signed)
    if event.cursor > max(signed):
        raise ChainBroken(f"the checkpoint does not cover event {event.cursor}")

    if event.type in (EventType.DRILL_FINISHED, EventType.DRILL_SKIPPED):
        name = report_file(event.resource.partition("/")[2])
        if str(digest_of(_content(files, name))) != event.digest:
            raise ChainBroken(f"{name} is not the report whose digest event {event.cursor} has recorded")
